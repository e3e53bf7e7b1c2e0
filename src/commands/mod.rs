//! The commands that work on files of this machine, such as a node's data.

pub mod certs;
pub mod check_config;
pub mod manual;
pub mod recover;
pub mod restore;
pub mod salvage;
pub mod setup;
