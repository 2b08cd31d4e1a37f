//! Reads this instance's identity from the metadata service, so that the configuration does not
//! have to contain it.

use mtxfleet_wire::InstanceId;

use crate::metadata::{Metadata, MetadataError};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    pub instance: InstanceId,
    pub region: String,
    pub zone: String,
    /// The private address at which other nodes reach the instance. It is IPv4 if the instance has
    /// an IPv4 address.
    pub address: String,
    /// The instance's Auto Scaling group. It is `None` if there is no group or the metadata does
    /// not expose tags, which is the default.
    pub group: Option<String>,
}

impl Machine {
    /// Reads the instance's identity.
    ///
    /// # Errors
    /// Returns a [`MetadataError`] if a request fails or a required value is missing.
    pub async fn fetch(metadata: &Metadata) -> Result<Self, MetadataError> {
        let instance = metadata.require("meta-data/instance-id").await?;
        let address = match metadata.get("meta-data/local-ipv4").await? {
            Some(address) => address.trim().to_owned(),
            None => metadata.require("meta-data/ipv6").await?,
        };
        Ok(Self {
            instance: InstanceId::new(instance)
                .map_err(|error| MetadataError::Missing(error.to_string()))?,
            region: metadata.require("meta-data/placement/region").await?,
            zone: metadata
                .require("meta-data/placement/availability-zone")
                .await?,
            address,
            group: metadata
                .get("meta-data/tags/instance/aws:autoscaling:groupName")
                .await?,
        })
    }
}
