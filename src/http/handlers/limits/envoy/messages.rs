//! The messages of Envoy's rate limit service and of Kuadrant's, with the numbers of their fields. Fields that this
//! node neither reads nor sets are left out. Strings that can come from an end user are read as bytes: Envoy does not
//! make sure that they are UTF-8.

/// `envoy.service.ratelimit.v3.RateLimitRequest`
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RateLimitRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub domain: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    pub descriptors: Vec<Descriptor>,
    /// The cost for descriptors that specify none. 0 means 1.
    #[prost(uint32, tag = "3")]
    pub hits_addend: u32,
    #[prost(enumeration = "QuotaMode", tag = "4")]
    pub quota_mode: i32,
}

/// `envoy.service.ratelimit.v3.QuotaMode`
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum QuotaMode {
    Default = 0,
    CheckAndConsume = 1,
    Check = 2,
    Consume = 3,
}

/// `envoy.extensions.common.ratelimit.v3.RateLimitDescriptor`
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Descriptor {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<Entry>,
    /// A limit that overrides the policy.
    #[prost(message, optional, tag = "2")]
    pub limit: Option<LimitOverride>,
    /// The cost. 0 peeks at the limiter without counting.
    #[prost(message, optional, tag = "3")]
    pub hits_addend: Option<u64>,
    /// Whether the cost is refunded instead of counted.
    #[prost(bool, tag = "4")]
    pub is_negative_hits: bool,
}

/// `envoy.extensions.common.ratelimit.v3.RateLimitDescriptor.Entry`
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Entry {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

/// `envoy.extensions.common.ratelimit.v3.RateLimitDescriptor.RateLimitOverride`
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct LimitOverride {
    #[prost(uint32, tag = "1")]
    pub requests_per_unit: u32,
    /// As in [`Limit`].
    #[prost(int32, tag = "2")]
    pub unit: i32,
    /// The number of units in the window, by default 1.
    #[prost(message, optional, tag = "3")]
    pub unit_multiplier: Option<u32>,
}

/// `envoy.service.ratelimit.v3.RateLimitResponse.RateLimit`
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Limit {
    #[prost(uint32, tag = "1")]
    pub requests_per_unit: u32,
    /// The protobuf enum value of a [`tallykeep_primitives::descriptor::Unit`], or 0 if the unit is unknown.
    #[prost(int32, tag = "2")]
    pub unit: i32,
    #[prost(string, tag = "3")]
    pub name: String,
}

/// `envoy.service.ratelimit.v3.RateLimitResponse`
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RateLimitResponse {
    #[prost(enumeration = "Code", tag = "1")]
    pub overall_code: i32,
    /// One status for each descriptor of the request, in the same order.
    #[prost(message, repeated, tag = "2")]
    pub statuses: Vec<DescriptorStatus>,
    /// The mode of the request. Envoy treats any other as an error.
    #[prost(enumeration = "QuotaMode", tag = "8")]
    pub quota_mode: i32,
}

/// `envoy.service.ratelimit.v3.RateLimitResponse.Code`
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub(super) enum Code {
    Unknown = 0,
    Ok = 1,
    OverLimit = 2,
}

/// `envoy.service.ratelimit.v3.RateLimitResponse.DescriptorStatus`
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct DescriptorStatus {
    #[prost(enumeration = "Code", tag = "1")]
    pub code: i32,
    #[prost(message, optional, tag = "2")]
    pub current_limit: Option<Limit>,
    #[prost(uint32, tag = "3")]
    pub limit_remaining: u32,
    #[prost(message, optional, tag = "4")]
    pub duration_until_reset: Option<Duration>,
}

/// `google.protobuf.Duration`
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Duration {
    #[prost(int64, tag = "1")]
    pub seconds: i64,
    #[prost(int32, tag = "2")]
    pub nanos: i32,
}

/// `kuadrant.service.ratelimit.v1.ReserveRequest`
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ReserveRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub domain: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    pub descriptors: Vec<Descriptor>,
    #[prost(uint64, tag = "3")]
    pub amount: u64,
    #[prost(message, optional, tag = "4")]
    pub ttl: Option<Duration>,
}

/// `kuadrant.service.ratelimit.v1.ReserveResponse`
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ReserveResponse {
    #[prost(enumeration = "Code", tag = "1")]
    pub code: i32,
    /// The reservation's id. Set only with [`Code::Ok`], and empty if no policy applies.
    #[prost(string, tag = "2")]
    pub reservation_id: String,
}

/// `kuadrant.service.ratelimit.v1.CommitRequest`. The domain and descriptors are used only if the reservation is
/// unknown.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CommitRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub domain: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    pub descriptors: Vec<Descriptor>,
    #[prost(string, tag = "3")]
    pub reservation_id: String,
    #[prost(uint64, tag = "4")]
    pub actual_amount: u64,
}

/// `kuadrant.service.ratelimit.v1.CommitResponse`
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CommitResponse {
    #[prost(bool, tag = "1")]
    pub reservation_released: bool,
}

impl Duration {
    /// Creates a duration from ms, rounded up to whole seconds because Envoy truncates fractions.
    pub(super) fn from_ms_ceil(ms: u64) -> Self {
        /// The longest duration that protobuf allows: 10,000 years.
        const SECONDS_MAX: u64 = 315_576_000_000;
        Self { seconds: ms.div_ceil(1000).min(SECONDS_MAX).cast_signed(), nanos: 0 }
    }

    /// Returns the duration in ms, or 0 if it is negative.
    pub(super) fn to_ms(self) -> u64 {
        let part = |number: i64| u64::try_from(number).unwrap_or(0);
        part(self.seconds).saturating_mul(1000).saturating_add(part(self.nanos.into()) / 1_000_000)
    }
}
