//! The fuzz targets of `tests/bad_input`, which runs them over the corpus. libFuzzer runs them over
//! any input. `tools/fuzz.sh` builds and runs them.

#[path = "../../tests/bad_input/targets/mod.rs"]
pub mod targets;
