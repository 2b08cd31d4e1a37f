//! Everything that the agent asks of the Kubernetes API server. It uses only a few endpoints, so it
//! calls them with `reqwest` instead of a generated client.

mod blocked;
mod client;
mod deployments;
mod objects;
mod secret;
mod settings;
mod setup;
mod trust;

#[cfg(test)]
pub(crate) mod mock;
#[cfg(test)]
mod tests;

pub use blocked::BlockedPods;
pub use client::ApiError;
pub(crate) use deployments::Deployments;
pub use secret::{SecretValue, StoredSecret};
pub use settings::{KubernetesSettings, kubernetes};
pub use setup::{DeclaredDeployment, Setup};
