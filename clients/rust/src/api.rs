//! Builds the requests of the client's methods and parses their answers. No I/O.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::answer::Answer;
use crate::entry::NewEntry;
use crate::error::{Error, Result};
use crate::limiter::{Cost, Limit, check_limits, check_name};
use crate::outside::{self, NAME_BYTES_MAX};
use crate::request::{Request, json};

#[derive(Serialize)]
struct LimiterBody<'a> {
    identifier: Cow<'a, str>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    type_: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Config<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cost: Option<Cost>,
    #[serde(skip_serializing_if = "Option::is_none")]
    amount: Option<Cost>,
    #[serde(rename = "ttlMs", skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
}

impl<'a> LimiterBody<'a> {
    fn new(identifier: &'a str, type_: Option<&'a str>) -> Result<Self> {
        type_.map_or(Ok(()), |type_| check_name("type", type_, NAME_BYTES_MAX))?;
        // Outsiders may choose the identifier. One that the cluster refuses must not bypass the limit.
        let identifier = outside::identifier(identifier);
        Ok(Self { identifier, type_, config: None, cost: None, amount: None, ttl_ms: None })
    }

    fn post(&self, endpoint: &str) -> Request {
        Request::post([endpoint], json(self))
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum Config<'a> {
    One(&'a Limit),
    Several(&'a [Limit]),
}

/// `POST /check`. Without `limits`, the policy of the type applies.
pub(crate) fn check(
    identifier: &str,
    type_: Option<&str>,
    limits: impl IntoIterator<Item = Limit>,
    cost: Option<Cost>,
) -> Result<Request> {
    limited("check", identifier, type_, limits, cost, None)
}

/// `POST /reserve`, with the body of a check.
pub(crate) fn reserve(
    identifier: &str,
    type_: Option<&str>,
    limits: impl IntoIterator<Item = Limit>,
    cost: Cost,
    ttl: Duration,
) -> Result<Request> {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    limited("reserve", identifier, type_, limits, Some(cost), Some(ttl_ms))
}

/// `POST /reservations/{reservation}/{what}`.
pub(crate) fn settle(reservation: &str, what: &str, body: &impl Serialize) -> Request {
    Request::post(["reservations", reservation, what], json(body)).repeatable()
}

fn limited(
    endpoint: &str,
    identifier: &str,
    type_: Option<&str>,
    limits: impl IntoIterator<Item = Limit>,
    cost: Option<Cost>,
    ttl_ms: Option<u64>,
) -> Result<Request> {
    let limits: Vec<_> = limits.into_iter().collect();
    check_limits(&limits)?;
    cost.as_ref().map_or(Ok(()), |cost| cost.validate("cost"))?;
    let config = match limits.as_slice() {
        [] if type_.is_none() => {
            let message = "without a limit there must be a type, which has a policy";
            return Err(Error::argument(message));
        }
        [] => None,
        [one] => Some(Config::One(one)),
        several => Some(Config::Several(several)),
    };
    Ok(LimiterBody { config, cost, ttl_ms, ..LimiterBody::new(identifier, type_)? }.post(endpoint))
}

/// `POST /charge`, with the body of a check.
pub(crate) fn charge(
    identifier: &str,
    type_: Option<&str>,
    limits: impl IntoIterator<Item = Limit>,
    cost: Cost,
) -> Result<Request> {
    let check = check(identifier, type_, limits, Some(cost))?;
    Ok(Request { path: "/charge".to_owned(), ..check })
}

/// `POST /refund`.
pub(crate) fn refund(identifier: &str, type_: Option<&str>, amount: Cost) -> Result<Request> {
    amount.validate("amount")?;
    let amount = Some(amount);
    Ok(LimiterBody { amount, ..LimiterBody::new(identifier, type_)? }.post("refund"))
}

/// `POST /reset`.
pub(crate) fn reset(identifier: &str, type_: Option<&str>) -> Result<Request> {
    Ok(LimiterBody::new(identifier, type_)?.post("reset"))
}

/// `POST /log`.
pub(crate) fn log(entry: &NewEntry) -> Request {
    Request::post(["log"], entry.to_json())
}

/// Checks that `POST /reset` succeeded.
pub(crate) fn success(answer: &Answer) -> Result<()> {
    #[derive(Deserialize)]
    struct Success {
        success: bool,
    }
    match answer.json::<Success>()?.success {
        true => Ok(()),
        false => Err(answer.foreign("has no success")),
    }
}

/// How many requests `POST /refund` gave back.
pub(crate) fn refunded(answer: &Answer) -> Result<u64> {
    #[derive(Deserialize)]
    struct Refunded {
        refunded: u64,
    }
    answer.json::<Refunded>().map(|answer| answer.refunded)
}

/// The id that `POST /log` returned.
pub(crate) fn id(answer: &Answer) -> Result<String> {
    #[derive(Deserialize)]
    struct Logged {
        id: String,
    }
    answer.json::<Logged>().map(|logged| logged.id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Algorithm, ErrorKind};

    const LIMIT: Limit = Limit::new(100, 60_000);

    fn body(request: &Request) -> &str {
        std::str::from_utf8(request.body.as_ref().unwrap()).unwrap()
    }

    #[test]
    fn a_check_has_the_members_that_are_given() {
        let request = check("user-123", Some("login"), LIMIT, None).unwrap();
        let expected = concat!(
            r#"{"identifier":"user-123","type":"login","#,
            r#""config":{"requests":100,"windowMs":60000}}"#
        );
        assert_eq!((request.path.as_str(), body(&request)), ("/check", expected));
        let request = check("i", Some("login"), None, None).unwrap();
        let by_policy = r#"{"identifier":"i","type":"login"}"#;
        assert_eq!((request.path.as_str(), body(&request)), ("/check", by_policy));
        assert!(check("i", None, None, None).is_err());
        let request = reset("i", None).unwrap();
        assert_eq!((request.path.as_str(), body(&request)), ("/reset", r#"{"identifier":"i"}"#));
    }

    #[test]
    fn a_check_may_have_several_limits_and_a_cost() {
        let tokens = Limit {
            algorithm: Algorithm::TokenBucket,
            burst: Some(20),
            name: Some("tokens".to_owned()),
            ..LIMIT
        };
        let cost = Some([("tokens", 1_800)].into());
        let request = check("i", None, [LIMIT, tokens], cost).unwrap();
        let expected = concat!(
            r#"{"identifier":"i","config":[{"requests":100,"windowMs":60000},"#,
            r#"{"requests":100,"windowMs":60000,"algorithm":"token-bucket","burst":20,"#,
            r#""name":"tokens"}],"cost":{"tokens":1800}}"#
        );
        assert_eq!(body(&request), expected);
        let request = check("i", Some("login"), None, Some(Cost::All(0))).unwrap();
        assert_eq!(body(&request), r#"{"identifier":"i","type":"login","cost":0}"#);
    }

    #[test]
    fn a_charge_has_the_body_of_a_check() {
        let cost = || Cost::All(1_800);
        let request = charge("i", Some("login"), LIMIT, cost()).unwrap();
        let check = check("i", Some("login"), LIMIT, Some(cost())).unwrap();
        assert_eq!((request.path.as_str(), body(&request)), ("/charge", body(&check)));
        assert!(request.has_own_key);
    }

    #[test]
    fn a_refund_has_an_amount() {
        let request = refund("i", Some("login"), [("tokens", 300)].into()).unwrap();
        let expected = r#"{"identifier":"i","type":"login","amount":{"tokens":300}}"#;
        assert_eq!((request.path.as_str(), body(&request)), ("/refund", expected));
        let error = refund("i", None, Cost::All(1 << 53)).unwrap_err();
        assert!(error.to_string().contains("amount must be an integer"), "{error}");
        let answer = |body: &'static str| Answer {
            existed: None,
            status: 200,
            body: body.into(),
            stream: None,
            retry_after: None,
            request_id: None,
        };
        assert_eq!(refunded(&answer(r#"{"refunded":2}"#)).unwrap(), 2);
        assert_eq!(refunded(&answer("{}")).unwrap_err().kind(), ErrorKind::Protocol);
    }

    #[test]
    fn what_is_out_of_bounds_is_not_sent() {
        let named = |name: &str| Limit { name: Some(name.to_owned()), ..LIMIT };
        let bucket = Limit { algorithm: Algorithm::TokenBucket, ..LIMIT };
        for (limits, what) in [
            (vec![Limit::new(1 << 53, 1)], "requests must be an integer from 0"),
            (vec![Limit::new(1, 0)], "window_ms must be an integer from 1"),
            (vec![Limit::new(1, 34_560_000_001)], "window_ms must be an integer from 1"),
            (vec![Limit { burst: Some(0), ..bucket }], "burst must be an integer from 1"),
            (vec![Limit { burst: Some(1), ..LIMIT }], "only a token bucket"),
            (vec![named("")], "name must be a string of 1 to 64 bytes"),
            (vec![named(&"é".repeat(33))], "name must be a string of 1 to 64 bytes"),
            (vec![LIMIT, LIMIT], "different names"),
            (vec![named("a"), LIMIT, named("a")], "different names"),
            (vec![LIMIT; 9], "at most 8"),
        ] {
            let error = check("i", None, limits, None).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Argument);
            assert!(error.to_string().contains(what), "{error}");
        }
        for cost in [Cost::All(1 << 53), [("a", 1 << 53)].into()] {
            assert!(check("i", None, LIMIT, Some(cost)).is_err());
        }
        for type_ in ["".to_owned(), "x".repeat(513), "é".repeat(257)] {
            assert!(reset("i", Some(&type_)).is_err());
        }
        assert!(check("i", None, [Limit::new(1, 1), Limit::new(1, 2)], None).is_ok());
        let most = Limit::new((1 << 53) - 1, 34_560_000_000);
        assert!(check("i", Some(&"x".repeat(512)), most, None).is_ok());
    }
}
