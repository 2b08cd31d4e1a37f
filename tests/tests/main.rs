//! Whole fleets on this machine, end to end. Where a file is listed here says which command runs its tests; one file is
//! run by `cargo test -p mtxfleet-tests --lib soak::drain::`.

/// `make test`, in a process beside all other tests: these wait more than they reckon.
#[path = "."]
mod merge {
    pub mod clock_change;
    pub mod every_merge;
    pub mod lab_processes;
    pub mod player_script;
    pub mod purity;
    pub mod set_up;
    pub mod settings;
}

/// `make soak`.
#[path = "."]
mod soak {
    pub mod absence;
    pub mod archive;
    pub mod aws;
    pub mod aws_contract;
    pub mod balancers;
    pub mod camera_moves;
    pub mod cameras;
    pub mod cloud;
    pub mod cloud_faults;
    pub mod documented;
    pub mod doors;
    pub mod drain;
    pub mod election;
    pub mod faults;
    pub mod handovers;
    pub mod http_api;
    pub mod ingestion_drain;
    pub mod last_hop;
    pub mod orchestrators;
    pub mod players;
    pub mod prometheus;
    pub mod relay;
    pub mod relay_clients;
    pub mod renewal;
    pub mod replacement;
    pub mod resume;
    pub mod revocation;
    pub mod source;
    pub mod status_page;
    pub mod two_clusters;
    pub mod verdict;
    pub mod viewers;
}

/// `make release-test`.
#[path = "."]
mod release {
    mod installed;
    mod look;
    mod python;
    mod python_library;
}
