//! Bucket boundaries of the histograms.

/// Histogram buckets for the durations of requests and their steps, in seconds. They range from a single check (half a
/// millisecond) to the request timeout (five seconds).
pub(super) const SECONDS: &[f64] = &[
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
];

/// Histogram buckets for the durations of slow file operations, in seconds.
pub(super) const LONG_SECONDS: &[f64] =
    &[0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0];

/// Histogram buckets for the number of requests in a group or a batch.
pub(super) const REQUESTS: &[f64] =
    &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0, 65536.0];
