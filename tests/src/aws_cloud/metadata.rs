//! A model of the EC2 instance metadata service (IMDSv2), which gives each instance its own view.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{Mono, UnixMillis};
use serde_json::json;

use super::REGION;
use super::cloud::Cloud;
use super::faults::MetadataFault;
use super::instance::Instance;

/// The name of the IAM role of all instances.
pub const ROLE: &str = "fleet-node";

pub const TTL_HEADER: &str = "x-aws-ec2-metadata-token-ttl-seconds";
pub const TOKEN_HEADER: &str = "x-aws-ec2-metadata-token";

/// The maximum token lifetime in seconds (six hours).
const MAX_TTL: u64 = 21_600;

/// The IP addresses of an instance.
#[derive(Debug, Clone)]
pub struct Addresses {
    pub private: String,
    pub public: Option<String>,
}

#[derive(Debug, Default)]
pub struct Metadata {
    /// Addresses by instance ID. An instance without an entry has 127.0.0.1 and no public address.
    pub addresses: BTreeMap<String, Addresses>,
    /// User data by group name.
    pub user_data: BTreeMap<String, String>,
    /// Whether the metadata service hides the instance's tags, as with
    /// `InstanceMetadataTags=disabled`.
    pub hides_tags: bool,
    /// How long after launch `target-lifecycle-state` becomes available.
    pub target_state_after: Duration,
    /// Every request received: time, instance, path and response status.
    pub requests: Vec<(Mono, String, String, u16)>,
    /// Maps each session token to its instance and expiry time.
    tokens: BTreeMap<String, (String, Mono)>,
}

/// A request to the metadata service. Header names are lowercase.
#[derive(Debug)]
pub struct MetadataRequest<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub headers: &'a BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    pub status: u16,
    pub body: String,
    /// The lifetime of a session token in seconds, which the response sends in the [`TTL_HEADER`]
    /// header.
    pub ttl: Option<u64>,
}

impl Reply {
    fn status(status: u16) -> Self {
        Self {
            status,
            body: String::new(),
            ttl: None,
        }
    }
}

impl Cloud {
    /// Returns the response to this instance's request, and how long to delay it.
    pub fn ask_metadata(
        &mut self,
        instance: &str,
        request: &MetadataRequest<'_>,
    ) -> (Reply, Duration) {
        let mut late = Duration::ZERO;
        let reply = match self.faults.metadata {
            Some(MetadataFault::Off) => Reply::status(403),
            Some(MetadataFault::VersionOne) if request.method == "PUT" => Reply::status(404),
            Some(MetadataFault::VersionOne) => self.metadata_value(instance, request.path),
            Some(MetadataFault::Unauthorized) if request.method != "PUT" => Reply::status(401),
            fault => {
                if let Some(MetadataFault::Slow(by)) = fault {
                    late = by;
                }
                self.metadata_reply(instance, request)
            }
        };

        self.metadata.requests.push((
            self.now(),
            instance.to_owned(),
            request.path.to_owned(),
            reply.status,
        ));
        (reply, late)
    }

    fn metadata_reply(&mut self, instance: &str, request: &MetadataRequest<'_>) -> Reply {
        let header = |name: &str| request.headers.get(name);
        match (request.method, request.path) {
            ("PUT", "/latest/api/token") => {
                // IMDSv2 rejects token requests that a proxy has forwarded.
                if header("x-forwarded-for").is_some() {
                    return Reply::status(403);
                }

                let ttl = header(TTL_HEADER).and_then(|ttl| ttl.parse().ok());
                let Some(ttl) = ttl.filter(|ttl| (1..=MAX_TTL).contains(ttl)) else {
                    return Reply::status(400);
                };

                let token = self.ids.token();
                self.metadata.tokens.insert(
                    token.clone(),
                    (instance.to_owned(), self.now() + Duration::from_secs(ttl)),
                );
                Reply {
                    status: 200,
                    body: token,
                    ttl: Some(ttl),
                }
            }
            ("GET", path) => {
                let known = header(TOKEN_HEADER).and_then(|token| self.metadata.tokens.get(token));
                match known {
                    Some((whose, ends)) if whose == instance && *ends > self.now() => {
                        self.metadata_value(instance, path)
                    }
                    _ => Reply::status(401),
                }
            }
            _ => Reply::status(405),
        }
    }

    fn metadata_value(&mut self, instance: &str, path: &str) -> Reply {
        let value = match path.strip_prefix("/latest/meta-data/") {
            Some(key) => self.metadata_item(instance, key.trim_end_matches('/')),
            None => self.metadata_document(instance, path),
        };
        match value {
            Some(body) => Reply {
                status: 200,
                body,
                ttl: None,
            },
            None => Reply::status(404),
        }
    }

    fn metadata_document(&self, id: &str, path: &str) -> Option<String> {
        let (group, instance) = self.find(id)?;
        match path {
            "/latest/user-data" => self.metadata.user_data.get(&group.name).cloned(),
            "/latest/dynamic/instance-identity/document" => {
                let document = json!({
                    "accountId": super::ACCOUNT, "availabilityZone": instance.zone, "instanceId": id, "region": REGION,
                    "instanceType": INSTANCE_TYPE, "privateIp": self.addresses(id).private, "version": "2017-09-30",
                });
                Some(document.to_string())
            }
            _ => None,
        }
    }

    fn metadata_item(&mut self, id: &str, key: &str) -> Option<String> {
        if let Some(role) = key.strip_prefix("iam/security-credentials") {
            return match role.trim_start_matches('/') {
                "" => Some(ROLE.to_owned()),
                ROLE => Some(self.credentials_document(id)),
                _ => None,
            };
        }

        let (group, instance) = self.find(id)?;
        if let Some(tag) = key.strip_prefix("tags/instance") {
            let mut tags = group.tags.clone();
            tags.insert("aws:autoscaling:groupName".to_owned(), group.name.clone());
            let tag = tag.trim_start_matches('/');
            let keys = || tags.keys().cloned().collect::<Vec<_>>().join("\n");
            let found = if tag.is_empty() {
                Some(keys())
            } else {
                tags.get(tag).cloned()
            };
            return found.filter(|_| !self.metadata.hides_tags);
        }

        let text = match key {
            "instance-id" => id.to_owned(),
            "instance-type" => INSTANCE_TYPE.to_owned(),
            "placement/region" => REGION.to_owned(),
            "placement/availability-zone" => instance.zone.clone(),
            "instance-life-cycle" => if group.spot { "spot" } else { "on-demand" }.to_owned(),
            "local-ipv4" => self.addresses(id).private,
            "public-ipv4" => self.addresses(id).public?,
            "autoscaling/target-lifecycle-state" => {
                let known = self.now().since(instance.launched) >= self.metadata.target_state_after;
                known.then(|| {
                    instance.target_lifecycle_state(group.warm_pool.map(|pool| pool.rest))
                })?
            }
            "spot/instance-action" => {
                let time = seconds(self.wall(instance.notices.interruption?));
                json!({ "action": "terminate", "time": time }).to_string()
            }
            "events/recommendations/rebalance" => {
                json!({ "noticeTime": seconds(self.wall(instance.notices.rebalance?)) }).to_string()
            }
            "events/maintenance/scheduled" => self.maintenance(instance),
            _ => return None,
        };

        Some(text)
    }

    fn maintenance(&self, instance: &Instance) -> String {
        let Some(begins) = instance.notices.maintenance else {
            return "[]".to_owned();
        };
        let time = |at: Mono| {
            let at = jiff::Timestamp::from_millisecond(self.wall(at).0.cast_signed())
                .unwrap_or_default();
            at.strftime("%-d %b %Y %H:%M:%S GMT").to_string()
        };
        let event = json!({
            "NotBefore": time(begins), "NotAfter": time(begins + Duration::from_secs(7200)), "Code": "instance-retirement",
            "Description": "The instance is running on degraded hardware", "EventId": "instance-event-0123456789abcdef0",
            "State": "active",
        });

        json!([event]).to_string()
    }

    fn credentials_document(&mut self, id: &str) -> String {
        let keys = self.credentials_of(id);
        let document = json!({
            "Code": "Success", "Type": "AWS-HMAC", "LastUpdated": seconds(self.wall(keys.issued)),
            "AccessKeyId": keys.key_id, "SecretAccessKey": keys.secret, "Token": keys.token,
            "Expiration": seconds(self.wall(keys.expires)),
        });
        document.to_string()
    }

    fn addresses(&self, id: &str) -> Addresses {
        let own = self.metadata.addresses.get(id).cloned();
        own.unwrap_or(Addresses {
            private: "127.0.0.1".to_owned(),
            public: None,
        })
    }
}

const INSTANCE_TYPE: &str = "c7g.xlarge";

/// Formats a time without fractional seconds, as the metadata service does.
fn seconds(at: UnixMillis) -> String {
    let whole = UnixMillis(at.0 / 1_000 * 1_000).to_rfc3339();
    whole.replace(".000Z", "Z")
}
