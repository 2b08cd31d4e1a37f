//! End-to-end tests that run whole fleets on this machine. The module in which a file is listed
//! determines which `make` target runs it. To run one file, use for example
//! `cargo test -p mtxfleet-tests --lib soak::clips::`.

/// Scenarios and helpers that several tiers use. The tests in these files are in modules named
/// `soak`.
#[path = "."]
mod shared {
    pub mod access_control;
    pub mod aws;
    pub mod aws_contract;
    pub mod camera_moves;
    pub mod documented;
    pub mod drain;
    pub mod faults;
    pub mod ingestion_drain;
    pub mod last_hop;
    pub mod python_module;
    pub mod resume;
    pub mod viewers;
}

/// Run by `make test`. These tests mostly wait, so they run in their own process alongside the
/// other tests.
#[path = "."]
mod merge {
    pub mod child_processes;
    pub mod clock_change;
    pub mod differential;
    pub mod every_merge;
    pub mod life;
    pub mod open_files;
    pub mod oversized_input;
    pub mod player_script;
    pub mod purity;
    pub mod python;
    pub mod python_library;
    pub mod recovery;
    pub mod revocation;
    pub mod rtmp_publishers;
    pub mod set_up;
    pub mod settings;
    pub mod skips;
    pub mod up;
}

/// Run by `make soak`.
#[path = "."]
mod soak {
    pub mod archive;
    pub mod balancer_maintenance;
    pub mod balancers;
    pub mod cameras;
    pub mod clips;
    pub mod cloud;
    pub mod cloud_faults;
    pub mod differential_random;
    pub mod election;
    pub mod handovers;
    pub mod health_summary;
    pub mod http_api;
    pub mod migration;
    pub mod missing_dependencies;
    pub mod orchestrators;
    pub mod players;
    pub mod prometheus;
    pub mod relay;
    pub mod relay_clients;
    pub mod relocation;
    pub mod renewal;
    pub mod replacement;
    pub mod retention;
    pub mod source;
    pub mod status_page;
    pub mod two_clusters;
}

/// Run by `make release-test`. `make package-test` runs only `package`.
#[path = "."]
mod release {
    mod installed;
    mod package;
    mod status_latency;
}
