//! Who this machine is, as its metadata service says: a configuration for AWS names none of it.

use mtxfleet_wire::InstanceId;

use crate::metadata::{Metadata, MetadataError};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    pub instance: InstanceId,
    pub region: String,
    pub zone: String,
    /// At which the other nodes reach it: private, IPv4 where it has one.
    pub address: String,
    /// Its Auto Scaling group; `None` where the metadata shows no tags, as by default, or it has no group.
    pub group: Option<String>,
}

impl Machine {
    /// # Errors
    /// [`MetadataError`], also where something is missing that every instance has.
    pub async fn ask(metadata: &Metadata) -> Result<Self, MetadataError> {
        let instance = metadata.need("meta-data/instance-id").await?;
        let address = match metadata.get("meta-data/local-ipv4").await? {
            Some(address) => address.trim().to_owned(),
            None => metadata.need("meta-data/ipv6").await?,
        };
        Ok(Self {
            instance: InstanceId::new(instance).map_err(|error| MetadataError::Missing(error.to_string()))?,
            region: metadata.need("meta-data/placement/region").await?,
            zone: metadata.need("meta-data/placement/availability-zone").await?,
            address,
            group: metadata.get("meta-data/tags/instance/aws:autoscaling:groupName").await?,
        })
    }
}
