//! Captures the usage that clients log because they could not bill it, and their warnings about costs and outages.

use std::sync::{Mutex, Once};

use serde_json::{Value, json};

/// The logger of this process. Tests share it, so each must select its own lines.
pub(crate) struct Unbilled(Mutex<Vec<String>>);

impl Unbilled {
    pub(crate) fn capture() -> &'static Self {
        static LOGGER: Unbilled = Unbilled(Mutex::new(Vec::new()));
        static INSTALL: Once = Once::new();
        INSTALL.call_once(|| log::set_logger(&LOGGER).unwrap());
        log::set_max_level(log::LevelFilter::Warn);
        &LOGGER
    }

    /// Returns the lines that contain `text`. A warning of a doubtful bill is split into `warning` and `subject`.
    pub(crate) fn find(&self, text: &str) -> Vec<Value> {
        let lines = self.0.lock().unwrap();
        let found = lines.iter().filter(|line| line.contains(text));
        found.map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

impl log::Log for Unbilled {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        matches!(metadata.target(), "tallykeep::usage" | "tallykeep::settlement")
    }

    fn log(&self, record: &log::Record<'_>) {
        let line = record.args().to_string();
        if let Some((warning, subject)) = line.split_once(": {")
            && warning.starts_with("tallykeep: ")
            && warning.contains("may be billed")
        {
            let subject: Value = serde_json::from_str(&format!("{{{subject}")).unwrap();
            self.0
                .lock()
                .unwrap()
                .push(json!({"warning": warning, "subject": subject}).to_string());
        } else if line.starts_with("tallykeep: ") {
            // `pending.rs` tests the lines about pending work.
        } else if self.enabled(record.metadata()) {
            self.0.lock().unwrap().push(line);
        } else if ["a check is denied", "a recorded cost", "the cluster made no decision"]
            .iter()
            .any(|start| line.starts_with(start))
        {
            self.0.lock().unwrap().push(Value::from(line).to_string());
        }
    }

    fn flush(&self) {}
}
