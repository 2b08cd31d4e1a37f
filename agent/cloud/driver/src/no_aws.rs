//! A stub for the `aws` module in builds without that feature. `make demo` omits it to avoid
//! compiling the AWS crates.

use std::path::Path;
use std::sync::Arc;

use mtxfleet_node::event::Event;
use mtxfleet_wire::{ClusterName, Role};
use tokio::sync::mpsc;

use crate::driver::Driver;
use crate::settings::{AwsCloud, Machine};

const ABSENT: &str = "this mtxfleet was built without AWS support; rebuild it with cargo build --release \
     --locked -p mtxfleet";

pub(super) fn driver(
    _: &AwsCloud,
    _: &ClusterName,
    _: Role,
    _: mpsc::Sender<Event>,
) -> anyhow::Result<Arc<dyn Driver>> {
    anyhow::bail!(ABSENT)
}

pub async fn user_data() -> anyhow::Result<Option<String>> {
    anyhow::bail!(ABSENT)
}

pub async fn secret(_: &str) -> anyhow::Result<String> {
    anyhow::bail!(ABSENT)
}

pub async fn send_logs(_: &str, _: Option<&Path>) -> anyhow::Result<()> {
    anyhow::bail!(ABSENT)
}

pub(super) async fn machine(_: &AwsCloud, _: &ClusterName, _: Role) -> anyhow::Result<Machine> {
    anyhow::bail!(ABSENT)
}
