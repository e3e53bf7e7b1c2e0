//! Ids of traces and spans, and the header `traceparent` that carries them between processes (W3C Trace Context,
//! <https://www.w3.org/TR/trace-context/>).

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Length of the four fields of `traceparent`, with the dashes between them.
const FIELDS_BYTES: usize = 55;

/// The id of a trace: 16 bytes, not all of them zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{_0:032x}")]
pub struct TraceId(u128);

/// The id of a span: 8 bytes, not all of them zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{_0:016x}")]
pub struct SpanId(u64);

/// The parent span of a request, in the client's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    /// The trace.
    pub trace: TraceId,
    /// The parent span.
    pub span: SpanId,
    /// Whether the client samples this trace.
    pub is_sampled: bool,
}

/// Generates unique ids from one random seed, because every request needs an id and a system call is slow.
struct IdGenerator {
    /// A random, non-zero number that identifies this process.
    process: u64,
    next: AtomicU64,
}

static IDS: LazyLock<IdGenerator> = LazyLock::new(|| IdGenerator {
    process: rand::random::<u64>() | 1,
    next: AtomicU64::new(rand::random()),
});

impl IdGenerator {
    /// A number that is unique in this process and looks random.
    fn next_id(&self) -> u64 {
        splitmix64(self.next.fetch_add(1, Ordering::Relaxed))
    }
}

/// Scrambles `number` with the finalizer of SplitMix64 (Steele, Lea and Flood, 2014). Different inputs give different
/// outputs.
fn splitmix64(number: u64) -> u64 {
    let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

impl TraceId {
    /// Generates a trace id. Its high half is a random number that is fixed for this process, and its low half is
    /// unique within the process.
    pub fn generate() -> Self {
        Self((u128::from(IDS.process) << 64) | u128::from(IDS.next_id()))
    }

    /// Returns the id as 32 hexadecimal digits.
    pub fn to_hex(self) -> [u8; 32] {
        let mut digits = [0; 32];
        hex::encode_to_slice(self.0.to_be_bytes(), &mut digits).expect("two digits a byte");
        digits
    }

    /// Returns the low 64 bits of the id, which decide whether the trace is sampled.
    pub(super) fn low_bits(self) -> u64 {
        self.0 as u64
    }
}

impl SpanId {
    /// A new id, unique in this process.
    pub fn generate() -> Self {
        Self(IDS.next_id().max(1))
    }
}

impl Context {
    /// Parses the value of a `traceparent` header. A malformed one is ignored, as the standard demands.
    pub fn from_traceparent(value: &[u8]) -> Option<Self> {
        let (fields, rest) = value.split_at_checked(FIELDS_BYTES)?;
        let version = parse_hex(&fields[..2])?;
        // Later versions have the same four fields, and may add more after another dash.
        let is_whole = match version {
            0 => rest.is_empty(),
            0xff => false,
            _ => rest.first().is_none_or(|byte| *byte == b'-'),
        };
        let dashes = [fields[2], fields[35], fields[52]];
        if !is_whole || dashes != [b'-'; 3] {
            return None;
        }
        let trace = parse_hex(&fields[3..35])?;
        let span = u64::try_from(parse_hex(&fields[36..52])?).ok()?;
        let flags = parse_hex(&fields[53..])?;
        let context =
            Self { trace: TraceId(trace), span: SpanId(span), is_sampled: flags & 1 == 1 };
        (trace != 0 && span != 0).then_some(context)
    }
}

/// Parses at most 32 lower-case hexadecimal digits.
fn parse_hex(digits: &[u8]) -> Option<u128> {
    digits.iter().try_fold(0, |number, digit| {
        let digit = match digit {
            b'0'..=b'9' => digit - b'0',
            b'a'..=b'f' => digit - b'a' + 10,
            _ => return None,
        };
        Some((number << 4) | u128::from(digit))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    const SPAN: &str = "00f067aa0ba902b7";

    #[test]
    fn a_valid_traceparent_header_yields_its_trace_id_span_id_and_sampled_flag() {
        for (value, sampled) in [
            (format!("00-{TRACE}-{SPAN}-01"), true),
            (format!("00-{TRACE}-{SPAN}-00"), false),
            (format!("00-{TRACE}-{SPAN}-03"), true),
            // Versions above 00 are accepted, and their extra fields are ignored.
            (format!("cc-{TRACE}-{SPAN}-01"), true),
            (format!("01-{TRACE}-{SPAN}-01-what-comes"), true),
            (format!("01-{TRACE}-{SPAN}-01-"), true),
        ] {
            let context =
                Context::from_traceparent(value.as_bytes()).unwrap_or_else(|| panic!("{value}"));
            assert_eq!(context.trace.to_string(), TRACE);
            assert_eq!(context.trace.to_hex(), TRACE.as_bytes());
            assert_eq!(context.span.to_string(), SPAN);
            assert_eq!(context.is_sampled, sampled, "{value}");
        }
    }

    #[test]
    fn a_malformed_traceparent_header_is_ignored() {
        let zeros = "0".repeat(32);
        for value in [
            String::new(),
            "00".into(),
            format!("00-{TRACE}-{SPAN}-0"),
            format!("00-{TRACE}-{SPAN}-01-more"),
            format!("00-{TRACE}-{SPAN}-011"),
            format!("01-{TRACE}-{SPAN}-01.more"),
            format!("ff-{TRACE}-{SPAN}-01"),
            format!("00-{zeros}-{SPAN}-01"),
            format!("00-{TRACE}-{}-01", &zeros[..16]),
            format!("00-{}-{SPAN}-01", TRACE.to_uppercase()),
            format!("00-{TRACE}-{}-01", SPAN.to_uppercase()),
            format!("0x-{TRACE}-{SPAN}-01"),
            format!("00-{TRACE}-{SPAN}-0x"),
            format!("00_{TRACE}-{SPAN}-01"),
            format!("00-{TRACE}_{SPAN}-01"),
            format!("00-{TRACE}-{SPAN}_01"),
            format!(" 00-{TRACE}-{SPAN}-01"),
            format!("00-{}é-{SPAN}-01", &TRACE[..30]),
            format!("00-{}-{SPAN}0-01", &TRACE[1..]),
        ] {
            assert_eq!(Context::from_traceparent(value.as_bytes()), None, "{value}");
        }
    }

    #[test]
    fn trace_ids_are_unique_and_evenly_distributed() {
        let mut seen = HashSet::new();
        let mut low_halves = 0;
        for _ in 0..10_000 {
            let id = TraceId::generate();
            assert!(seen.insert(id.0), "{id}");
            low_halves += u32::from(id.low_bits() < 1 << 63);
            let digits = String::from_utf8(id.to_hex().to_vec()).unwrap();
            assert_eq!(digits, id.to_string());
        }
        // About 5,000 ids should fall in the lower half of the range. The tolerance of 300 is six
        // standard deviations.
        assert!((4_700..5_300).contains(&low_halves), "{low_halves}");
    }
}
