# Builds one image for every role. A machine learns its role at first boot (docs/deploy/images.md).
#
#   make deb
#   packer build -var package=target/package/mtxfleet_0.3.0_amd64.deb -var mediamtx=/usr/local/bin/mediamtx packer/mtxfleet.pkr.hcl
#
# With Debian's Packer 1.6.6, pass only this file. With a newer Packer, pass the directory (see newer.pkr.hcl).

variable "package" {
  type        = string
  description = "The Debian package from make deb, as a file or URL#sha256=SUM."
}

variable "mediamtx" {
  type        = string
  description = "The MediaMTX binary or release archive, as a file or URL#sha256=SUM."
}

variable "more" {
  type        = list(string)
  default     = []
  description = "Additional Debian packages, such as amazon-ssm-agent, each as a file or URL#sha256=SUM."
}

variable "region" {
  type    = string
  default = "eu-central-1"
}

variable "architecture" {
  type        = string
  default     = "amd64"
  description = "The Debian architecture name: amd64 or arm64."
}

variable "instance_type" {
  type    = string
  default = "t3.small"
}

variable "subnet" {
  type        = string
  default     = ""
  description = "The subnet to build in. If empty, the default VPC is used. Packer connects to the private address if there is no public one."
}

variable "owner" {
  type        = string
  default     = "136693071363"
  description = "The AWS account that publishes Debian's images. China uses a different account."
}

locals {
  # Local files are uploaded to the machine first. URLs are downloaded there.
  given   = concat([var.package, var.mediamtx], var.more)
  uploads = [for source in local.given : source if substr(source, 0, 4) != "http"]
  sources = [for source in local.given : substr(source, 0, 4) == "http" ? source : "/tmp/mtxfleet/${basename(source)}"]
}

source "amazon-ebs" "node" {
  region        = var.region
  instance_type = var.instance_type
  subnet_id     = var.subnet
  ssh_username  = "admin"
  ami_name      = "mtxfleet-${formatdate("YYYYMMDD-hhmmss", timestamp())}"

  source_ami_filter {
    owners      = [var.owner]
    most_recent = true
    filters = {
      name                = "debian-12-${var.architecture}-*"
      root-device-type    = "ebs"
      virtualization-type = "hvm"
    }
  }

  # Keep Packer's temporary key out of the image.
  ssh_clear_authorized_keys = true
}

build {
  sources = ["source.amazon-ebs.node"]

  provisioner "shell" {
    inline = ["mkdir -p /tmp/mtxfleet"]
  }
  provisioner "file" {
    sources     = concat(["${path.root}/provision.sh", "${path.root}/clean.sh"], local.uploads)
    destination = "/tmp/mtxfleet/"
  }
  provisioner "shell" {
    inline = ["sudo sh /tmp/mtxfleet/provision.sh ${join(" ", formatlist("'%s'", local.sources))}", "rm -r /tmp/mtxfleet"]
  }
}
