# Additions to mtxfleet.pkr.hcl for Packer 1.7 and later. Packer 1.6.6 rejects this file.
#
#   packer init packer
#   packer build -only='tokens.*' -var package=... -var mediamtx=... packer

packer {
  required_plugins {
    amazon = {
      source  = "github.com/hashicorp/amazon"
      version = ">= 1.2.6"
    }
  }
}

build {
  name = "tokens"

  source "amazon-ebs.node" {
    # Instances of this image require a session token for metadata requests (IMDSv2).
    imds_support = "v2.0"
    # The build instance requires a token too.
    metadata_options {
      http_endpoint               = "enabled"
      http_tokens                 = "required"
      http_put_response_hop_limit = 1
    }
  }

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
