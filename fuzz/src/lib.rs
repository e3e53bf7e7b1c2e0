//! Exposes the fuzz targets of `tests/bad_input` to libFuzzer. `tools/fuzz.sh` builds and runs them.

#[path = "../../tests/bad_input/targets/mod.rs"]
pub mod targets;
