//! Reads the `[cloud]` section, which selects and configures the driver that launches and
//! terminates instances.

use std::time::Duration;

use mtxfleet_config_reader::addresses::http_url;
use mtxfleet_config_reader::section::Section;
use mtxfleet_leader::health::replacement::ReplaceSettings;
use mtxfleet_node::sizing::cloud::CloudSettings;
use mtxfleet_wire::{ImageId, InstanceId};
use toml::de::DeTable;
use url::Url;

use crate::kubernetes::KubernetesSettings;

/// The environment variable with this machine's instance ID. `mtxfleet local-cloud` sets it.
pub const INSTANCE: &str = "MTXFLEET_INSTANCE";

/// The `[cloud]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cloud {
    pub driver: CloudDriver,
    pub growing: CloudSettings,
    pub replacing: ReplaceSettings,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CloudDriver {
    /// The `local` driver, which calls `mtxfleet local-cloud` at this URL.
    Local {
        url: Url,
    },
    /// The `exec` driver, which runs the operator's commands. Each command is a program followed by
    /// its arguments.
    Exec {
        list: Vec<String>,
        grow: Vec<String>,
        end: Vec<String>,
    },
    Aws(Box<AwsCloud>),
    Kubernetes(Box<KubernetesSettings>),
}

impl CloudDriver {
    /// Returns the image that this instance was launched from, if the cloud reports it.
    pub fn image(&self) -> Option<&ImageId> {
        if let Self::Aws(aws) = self {
            aws.machine.image.as_ref()
        } else {
            None
        }
    }
}

/// The `[cloud.aws]` section. An unset endpoint defaults to AWS's own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwsCloud {
    pub metadata_url: Option<Url>,
    pub autoscaling_url: Option<Url>,
    pub elb_url: Option<Url>,
    pub target_groups: Vec<String>,
    pub machine: Machine,
}

/// This instance's metadata, which supplies defaults for the keys of `[node]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    pub instance: InstanceId,
    pub region: String,
    pub zone: String,
    pub address: String,
    /// The instance's public IP address.
    pub public: Option<String>,
    pub group: Option<String>,
    pub image: Option<ImageId>,
}

impl Machine {
    /// Returns placeholder metadata, for commands that only read the configuration file. The
    /// placeholder has a loopback address, so that those commands can reach the local agent.
    pub fn placeholder() -> Self {
        let instance = InstanceId::new("its-instance").expect("valid");
        let region = String::new();
        let zone = String::new();
        let address = "127.0.0.1".to_owned();
        Self {
            instance,
            region,
            zone,
            address,
            public: None,
            group: None,
            image: None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum DriverKind {
    Local,
    Exec,
    Aws,
    Kubernetes,
}

/// Returns true if the file selects the `aws` driver. This is checked first, because instance
/// metadata affects other sections.
pub fn is_aws(document: &DeTable<'_>) -> bool {
    let driver = document
        .get("cloud")
        .and_then(|cloud| cloud.get_ref().get("driver"));
    driver.and_then(|driver| driver.get_ref().as_str()) == Some("aws")
}

/// Reads `[cloud]`. Returns `None` if no driver is set or there is an error. `machine` is the
/// instance metadata on AWS.
pub fn cloud(
    section: &Section<'_>,
    machine: Option<&Machine>,
    kubernetes: Option<&KubernetesSettings>,
) -> Option<Cloud> {
    section.about(
        "The [cloud driver](cloud.md) that launches and terminates instances. Without one, the \
         fleet can drain nodes but does not add or replace them.",
    );

    let drivers = [
        ("local", DriverKind::Local),
        ("exec", DriverKind::Exec),
        ("aws", DriverKind::Aws),
        ("kubernetes", DriverKind::Kubernetes),
    ];
    let driver = section
        .key(
            "driver",
            "`local` runs processes on this machine, `exec` runs your own commands, `aws` uses \
             Auto Scaling groups, and `kubernetes` scales the Deployments in `[kubernetes]`.",
        )
        .optional_choice(&drivers);

    let is_aws = driver == Some(DriverKind::Aws);
    let url = section
        .key(
            "url",
            "URL of `mtxfleet local-cloud`, for the `local` driver.",
        )
        .optional("http://127.0.0.1:8770", http_url);
    let list = section
        .key(
            "list",
            "Program and arguments that list a group's instances, for the `exec` driver.",
        )
        .list(&["/usr/local/bin/list"], argument);
    let grow = section
        .key(
            "grow",
            "Program and arguments that set a group's size, for the `exec` driver.",
        )
        .list(&["/usr/local/bin/grow"], argument);
    let end = section
        .key(
            "terminate",
            "Program and arguments that terminate an instance, for the `exec` driver.",
        )
        .list(&["/usr/local/bin/end"], argument);
    let poll_every = section
        .key(
            "poll_interval",
            "How often the orchestrator lists its group. With the `aws` driver the default is \
             15 s.",
        )
        .duration("5s", "100ms"..="10m");

    // Poll less often on AWS, because its rate limits apply to the whole account. A stale listing
    // is harmless, because the group is always listed again before it grows.
    let poll_every = if is_aws && !section.has("poll_interval") {
        AWS_POLL_INTERVAL
    } else {
        poll_every
    };
    let boot_deadline = section
        .key(
            "boot_deadline",
            "How long an instance may take to join the fleet. An instance that has no node by \
             then is replaced.",
        )
        .duration("10m", "1s"..="1d");

    let at_most = section
        .key(
            "max_replacements",
            "Maximum number of instances to replace in ten minutes. If more fail, new instances \
             are unlikely to fix the cause.",
        )
        .integer(3, 1..=1_000) as u32;
    let aws = aws(&section.table("aws"), machine);

    if !section.are_valid(&["driver"]) {
        return None;
    }
    for (name, its_driver) in drivers {
        let keys: &[&str] = match its_driver {
            DriverKind::Local => &["url"],
            DriverKind::Exec => &COMMANDS,
            DriverKind::Aws => &["aws"],
            DriverKind::Kubernetes => &[],
        };
        for key in keys
            .iter()
            .filter(|key| section.has(key) && driver != Some(its_driver))
        {
            section.refuse(
                key,
                format!(
                    "has no effect without driver = {name:?}; set that driver or remove this key"
                ),
            );
        }
    }

    let driver = match driver? {
        DriverKind::Local => {
            if !section.has("url") {
                section.absent_key(
                    "url",
                    "is missing; set it, for example url = \"http://127.0.0.1:8770\"",
                );
            }
            CloudDriver::Local { url: url? }
        }
        DriverKind::Exec => {
            for (key, command) in COMMANDS.iter().zip([&list, &grow, &end]) {
                if command.is_empty() && section.are_valid(&[key]) {
                    section.absent_key(
                        key,
                        &format!(
                            "is missing; set it, for example {key} = [\"/usr/local/bin/{key}\"]"
                        ),
                    );
                }
            }
            CloudDriver::Exec { list, grow, end }
        }
        DriverKind::Aws => CloudDriver::Aws(Box::new(aws)),
        DriverKind::Kubernetes => {
            let complete = kubernetes.filter(|it| {
                it.ingestion_deployment.is_some() && it.distribution_deployment.is_some()
            });
            if complete.is_none() {
                section.refuse(
                    "driver",
                    "needs namespace, ingestion_deployment and distribution_deployment in \
                     [kubernetes]",
                );
            }
            CloudDriver::Kubernetes(Box::new(complete?.clone()))
        }
    };

    Some(Cloud {
        driver,
        growing: CloudSettings {
            poll_interval: poll_every,
            boot_deadline,
        },
        replacing: ReplaceSettings {
            boot_deadline,
            max_replacements: at_most,
            ..ReplaceSettings::default()
        },
    })
}

fn aws(section: &Section<'_>, machine: Option<&Machine>) -> AwsCloud {
    section.about(
        "Settings for the `aws` driver. With this driver, instance metadata supplies the \
         defaults of `node.id`, `node.advertise`, `node.zone`, `node.instance` and \
         `mediamtx.webrtc_public`.",
    );

    let url = |key, meaning| {
        section
            .key(key, meaning)
            .optional("http://127.0.0.1:8771", http_url)
    };
    AwsCloud {
        metadata_url: url(
            "metadata_url",
            "Overrides the URL of the metadata service. You can also set \
             `AWS_EC2_METADATA_SERVICE_ENDPOINT`.",
        ),
        autoscaling_url: url(
            "autoscaling_url",
            "Overrides the region's Auto Scaling endpoint. You can also set `AWS_ENDPOINT_URL`.",
        ),
        elb_url: url(
            "elb_url",
            "Overrides the region's Elastic Load Balancing endpoint. You can also set \
             `AWS_ENDPOINT_URL`.",
        ),
        target_groups: section
            .key(
                "target_groups",
                "ARNs of target groups to register this node in, in addition to those attached \
                 to its Auto Scaling group.",
            )
            .list(&["arn:aws:elasticloadbalancing:..."], |text| match text.starts_with("arn:") {
                true => Ok(text.to_owned()),
                false => Err(format!("{text:?} is not an ARN; use the full form, arn:aws:elasticloadbalancing:...")),
            }),
        machine: machine.cloned().unwrap_or_else(Machine::placeholder),
    }
}

const AWS_POLL_INTERVAL: Duration = Duration::from_secs(15);

const COMMANDS: [&str; 3] = ["list", "grow", "terminate"];

fn argument(text: &str) -> Result<String, String> {
    if text.is_empty() {
        Err("contains an empty string; list the program followed by its arguments".to_owned())
    } else {
        Ok(text.to_owned())
    }
}
