//! `[cloud]`: what starts and ends machines.

use std::time::Duration;

use mtxfleet_config_reader::addresses::http_url;
use mtxfleet_config_reader::section::Section;
use mtxfleet_leader::health::replacement::ReplaceSettings;
use mtxfleet_node::sizing::cloud::CloudSettings;
use mtxfleet_wire::{ImageId, InstanceId};
use toml::de::DeTable;
use url::Url;

/// The environment's name of this machine in its cloud; `mtxfleet local-cloud` sets it.
pub const INSTANCE: &str = "MTXFLEET_INSTANCE";

/// `[cloud]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cloud {
    pub driver: CloudDriver,
    pub growing: CloudSettings,
    pub replacing: ReplaceSettings,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CloudDriver {
    /// `mtxfleet local-cloud`, at this address.
    Local {
        url: Url,
    },
    /// The operator's own commands: program and arguments each.
    Exec {
        list: Vec<String>,
        grow: Vec<String>,
        end: Vec<String>,
    },
    Aws(Box<AwsCloud>),
}

impl CloudDriver {
    /// What this machine was started from, where the cloud says so.
    pub fn image(&self) -> Option<&ImageId> {
        if let Self::Aws(aws) = self { aws.machine.image.as_ref() } else { None }
    }
}

/// `[cloud.aws]`. Endpoints are AWS's own where there is `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwsCloud {
    pub metadata_url: Option<Url>,
    pub autoscaling_url: Option<Url>,
    pub elb_url: Option<Url>,
    pub target_groups: Vec<String>,
    pub machine: Machine,
}

/// What the metadata service says of this machine: it stands in for keys of `[node]` that are absent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    pub instance: InstanceId,
    pub region: String,
    pub zone: String,
    pub address: String,
    /// At which it is reached from outside.
    pub public: Option<String>,
    pub group: Option<String>,
    pub image: Option<ImageId>,
}

impl Machine {
    /// For who only reads the file, perhaps elsewhere; a command that looks for the agent beside it finds it.
    pub fn not_asked() -> Self {
        let instance = InstanceId::new("its-instance").expect("valid");
        let (region, zone, address) = (String::new(), String::new(), "127.0.0.1".to_owned());
        Self { instance, region, zone, address, public: None, group: None, image: None }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Driver {
    Local,
    Exec,
    Aws,
}

/// Whether this file leaves it to AWS who its machine is. Looked at before any section is read.
pub fn is_aws(document: &DeTable<'_>) -> bool {
    let driver = document.get("cloud").and_then(|cloud| cloud.get_ref().get("driver"));
    driver.and_then(|driver| driver.get_ref().as_str()) == Some("aws")
}

/// `None`: no cloud, or an error was noted. `machine`: where that is for AWS to say.
pub fn cloud(section: &Section<'_>, machine: Option<&Machine>) -> Option<Cloud> {
    section.about("What [starts and ends machines](cloud.md). Without it the fleet reports and drains only.");
    let drivers = [("local", Driver::Local), ("exec", Driver::Exec), ("aws", Driver::Aws)];
    let driver = section
        .key("driver", "Processes on this machine, commands of your own, or AWS Auto Scaling groups.")
        .optional_choice(&drivers);
    let is_aws = driver == Some(Driver::Aws);
    let url = section
        .key("url", "Driver `local`: where `mtxfleet local-cloud` listens.")
        .optional("http://127.0.0.1:8770", http_url);
    let list = section
        .key("list", "Driver `exec`: the program that lists a group, and its arguments.")
        .list(&["/usr/local/bin/list"], word);
    let grow = section.key("grow", "The one that sets the size of a group.").list(&["/usr/local/bin/grow"], word);
    let end = section.key("end", "The one that ends an instance.").list(&["/usr/local/bin/end"], word);
    let poll_every = section
        .key("poll_every", "The orchestrator lists its group so often; with driver `aws` the default is 15 s.")
        .duration("5s", "100ms"..="10m");
    // AWS counts the calls of a whole account. Before the fleet grows the group is listed anew in any case.
    let poll_every = if is_aws && !section.has("poll_every") { AWS_POLL_EVERY } else { poll_every };
    let boot_deadline = section
        .key("boot_deadline", "An instance counts as launching for so long; one without a node after that is replaced.")
        .duration("10m", "1s"..="1d");
    let at_most = section
        .key("replace_at_most", "Machines replaced in ten minutes: what breaks more of them is not cured by new ones.")
        .integer(3, 1..=1_000) as u32;
    let aws = aws(&section.table("aws"), machine);

    if !section.are_good(&["driver"]) {
        return None;
    }
    for (name, its_driver) in drivers {
        let keys: &[&str] = match its_driver {
            Driver::Local => &["url"],
            Driver::Exec => &COMMANDS,
            Driver::Aws => &["aws"],
        };
        for key in keys.iter().filter(|key| section.has(key) && driver != Some(its_driver)) {
            section.refuse(key, format!("does nothing without driver = {name:?}; write that, or take it away"));
        }
    }
    let driver = match driver? {
        Driver::Local => {
            if !section.has("url") {
                section.absent_key("url", "is missing; write for example url = \"http://127.0.0.1:8770\"");
            }
            CloudDriver::Local { url: url? }
        }
        Driver::Exec => {
            for (key, command) in COMMANDS.iter().zip([&list, &grow, &end]) {
                if command.is_empty() && section.are_good(&[key]) {
                    section
                        .absent_key(key, &format!("is missing; write for example {key} = [\"/usr/local/bin/{key}\"]"));
                }
            }
            CloudDriver::Exec { list, grow, end }
        }
        Driver::Aws => CloudDriver::Aws(Box::new(aws)),
    };
    Some(Cloud {
        driver,
        growing: CloudSettings { poll_every, boot_deadline },
        replacing: ReplaceSettings { boot_deadline, at_most, ..ReplaceSettings::default() },
    })
}

fn aws(section: &Section<'_>, machine: Option<&Machine>) -> AwsCloud {
    section.about(
        "With driver `aws` the metadata service gives what is absent of `node.id`, `advertise`, `zone`, \
         `instance` and `mediamtx.webrtc_public`.",
    );
    let url = |key, meaning| section.key(key, meaning).optional("http://127.0.0.1:8771", http_url);
    AwsCloud {
        metadata_url: url("metadata_url", "Another metadata service; also `AWS_EC2_METADATA_SERVICE_ENDPOINT`."),
        autoscaling_url: url("autoscaling_url", "Another endpoint than the region's; also `AWS_ENDPOINT_URL`."),
        elb_url: url("elb_url", "The same for load balancers."),
        target_groups: section
            .key("target_groups", "That this node is registered in, beside those attached to its Auto Scaling group.")
            .list(&["arn:aws:elasticloadbalancing:..."], |text| match text.starts_with("arn:") {
                true => Ok(text.to_owned()),
                false => Err(format!("{text:?} is no ARN; write the whole one, arn:aws:elasticloadbalancing:...")),
            }),
        machine: machine.cloned().unwrap_or_else(Machine::not_asked),
    }
}

const AWS_POLL_EVERY: Duration = Duration::from_secs(15);

const COMMANDS: [&str; 3] = ["list", "grow", "end"];

fn word(text: &str) -> Result<String, String> {
    if text.is_empty() {
        Err("holds an empty text; write a program, then its arguments".to_owned())
    } else {
        Ok(text.to_owned())
    }
}
