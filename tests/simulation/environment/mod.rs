//! The simulated machines, disks, network, clock and external services.

pub mod bucket;
pub mod clock;
pub mod disk;
pub mod entropy;
pub mod host;
pub mod lifecycle;
pub mod log_disk;
pub mod network;
pub mod outside;
pub mod pipe;
pub mod state_disk;
pub mod witness;
pub mod world;
