//! Tests soft limits, which admit excess requests but mark them with `wouldDeny`. The tests cover
//! HTTP responses, Envoy's rate limit protocol and the CLI.

use serde_json::json;

use tallykeep_primitives::bounds::REQUESTS_MAX;

use crate::support::{Api, Process, Setup, TestCluster, run, wait_until};

/// Starts `tallykeep tail --would-deny` and waits until it has connected to the node. The command
/// exits after printing `max` requests.
async fn follow_would_deny(api: &Api, max: &str) -> Process {
    let tail = run(&["tail", "--would-deny", "--max", max, "--endpoint", api.url(1)]);
    wait_until("the command connects to the node", async || {
        let clients = api.metric(1, "tallykeep_tail_clients").await;
        if clients == Some(1.0) { Ok(()) } else { Err(format!("{clients:?} clients")) }
    })
    .await;
    tail
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soft_limit_does_not_affect_remaining_or_rate_limit_headers() {
    let cluster = TestCluster::start_as(Setup::single("standard_headers = \"draft-12\"")).await;
    cluster.command_ok("policy put api trial=1/1h,soft hard=5/1h").await;
    cluster.command_ok("policy put free 1/1h,soft").await;
    let check = async |type_: &str| {
        let body = json!({"type": type_, "identifier": "u"});
        cluster.api().post(1, "/check", body.to_string()).await
    };
    assert_eq!(check("api").await.json().get("wouldDeny"), None);
    let response = check("api").await;
    let body = response.json();
    assert_eq!(
        json!([response.status, body["remaining"], body["wouldDeny"]]),
        json!([200, 3, true])
    );
    let trial = json!({"name": "trial", "limit": 1, "allowed": true, "remaining": 0,
        "resetTime": body["resetTime"], "soft": true, "wouldDeny": true});
    assert_eq!(body["limits"][0], trial);
    let headers = ["x-ratelimit-limit", "x-ratelimit-remaining", "ratelimit-policy", "retry-after"];
    assert_eq!(headers.map(|name| response.header(name)), ["5", "3", "\"hard\";q=5", ""]);

    let response = check("free").await;
    let body = response.json();
    assert_eq!([&body["remaining"], &body["limits"][0]["remaining"]], [REQUESTS_MAX, 0]);
    assert_eq!(["ratelimit", "ratelimit-policy"].map(|name| response.header(name)), ["", ""]);
    let printed = cluster.command_ok("check u --type free").await;
    assert!(
        printed.starts_with("allowed  yes\nnote     a soft limit would deny it\n"),
        "{printed}"
    );
    assert!(printed.contains("yes (soft, would deny)  0 of 1"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_and_tail_commands_show_identifiers_that_exceed_a_soft_limit() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    cluster.command_ok("policy put api trial=1/1h,soft hard=5/1h").await;
    let mut tail = follow_would_deny(api, "4").await;
    let [ann, bob, eve, joe] =
        ["ann", "bob", "eve", "joe"].map(|name| json!({"type": "api", "identifier": name}));
    for (path, body, status) in [
        ("/check", ann.clone(), 200),
        ("/check", ann.clone(), 200),
        ("/check/batch", json!({"checks": [bob, ann]}), 200),
        ("/reserve", json!({"checks": [eve, ann]}), 200),
        ("/reserve/batch", json!({"reservations": [7, {"checks": [joe, ann]}]}), 200),
        ("/check", ann, 429),
    ] {
        assert_eq!(api.post(1, path, body.to_string()).await.status, status, "{path}");
    }
    let (code, stdout, stderr) = tail.output().await;
    assert_eq!((code, stdout.lines().count()), (Some(0), 4), "{stderr}");
    for (line, path) in
        stdout.lines().zip(["/check ", "/check/batch ", "/reserve ", "/reserve/batch "])
    {
        assert!(line.contains(path) && line.ends_with("api:ann  ann  (would deny)"), "{stdout}");
    }
    let top = cluster.command_ok("objects top").await;
    assert_eq!(
        Vec::from_iter(top.lines().skip(2)),
        [
            "4 (would deny)  RATE_LIMITER  api:ann  ann",
            "1               RATE_LIMITER  api:ann  ann"
        ]
    );
    let labels = r#"limit="trial",outcome="would_deny",reason="rate_limited",type="api""#;
    assert_eq!(api.metric(1, &format!("tallykeep_checks_total{{{labels}}}")).await, Some(4.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn capped_limit_is_reported_like_a_hard_one_with_its_cap_and_overage() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    cluster.command_ok("policy put api tokens=10/year,metered,soft,overage=20").await;
    cluster.command_ok("grants create api u tokens 5 --grant-id a").await;
    let send = async |path: &str, cost: u64| {
        api.post(1, path, json!({"type": "api", "identifier": "u", "cost": cost}).to_string()).await
    };
    let response = send("/check", 18).await;
    let body = response.json();
    let tokens = json!({"name": "tokens", "limit": 10, "allowed": true, "remaining": 17,
        "resetTime": body["resetTime"], "balance": 0, "held": 0, "overageCap": 20, "overage": 3});
    assert_eq!(body["limits"], json!([tokens]));
    assert_eq!(response.header("x-ratelimit-remaining"), "17");
    assert_eq!(send("/check", 18).await.json()["reason"], "insufficient_credits");
    let printed = cluster.command_ok("check u --type api --cost 0").await;
    assert!(printed.contains("17 (overage 3 of 20)"), "{printed}");

    assert_eq!(send("/charge", 18).await.status, 200);
    let shown = api.get(1, "/admin/limiters/RATE_LIMITER/name/api:u").await.json();
    let numbers = ["remaining", "overage", "overageCap"].map(|field| &shown["limits"][0][field]);
    assert_eq!(numbers, [0, 21, 20]);

    cluster.command_ok("terms override api u tokens=overage=unlimited").await;
    assert_eq!(send("/check", 1000).await.json()["limits"][0]["soft"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fallback_is_told_to_serve_a_soft_limit_only_while_no_identifier_can_have_a_cap() {
    let cluster = TestCluster::start_single().await;
    cluster.command_ok("policy put api tokens=10/year,metered,soft,alert=80%").await;
    cluster.command_ok("plans put api pro tokens=100").await;
    cluster.command_ok("terms plan api planned pro").await;
    let (served, denied) = (json!([[10, true], [100, true]]), json!([[0, null], [0, null]]));
    for (command, expected) in [
        ("terms override api other tokens=20", &served),
        ("terms override api other tokens=overage=500", &denied),
        ("terms remove api other --cap tokens", &served),
        ("plans put api free tokens=hard", &denied),
    ] {
        cluster.command_ok(command).await;
        let body = json!({"checks": [{"type": "api", "identifier": "planned"}]});
        let response = cluster.api().post(1, "/check/batch", body.to_string()).await.json();
        let policies = response["policies"].as_array().unwrap().iter();
        let limits = policies.filter_map(|one| one["limits"].get(0));
        let listed = Vec::from_iter(limits.map(|limit| json!([limit["requests"], limit["soft"]])));
        assert_eq!(&json!(listed), expected, "{command}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn customers_cap_and_allowance_are_changed_independently() {
    let cluster = TestCluster::start_single().await;
    cluster.command_ok("policy put api tokens=10/year,metered,soft,overage=20").await;
    for (command, allowance, cap) in [
        ("override api u tokens=200", 200, 20),
        ("override api u tokens=overage=5", 200, 5),
        ("override api u tokens=300 --expires-in 1h", 300, 5),
        ("remove api u --override tokens", 10, 5),
        ("override api u tokens=400,overage=7", 400, 7),
        ("remove api u --cap tokens", 400, 20),
    ] {
        let printed = cluster.command_ok(&format!("terms {command}")).await;
        let limit = format!("tokens={allowance}/year,metered,soft,overage={cap}");
        assert!(printed.trim_end().ends_with(&limit), "{command}: {printed}");
        let terms = cluster.api().get_json(1, "/terms?type=api&identifier=u").await;
        let own_cap = json!((cap != 20).then_some(cap));
        assert_eq!(terms["caps"]["tokens"]["overage"], own_cap, "{command}");
        assert_eq!(terms["overrides"]["tokens"]["overage"], json!(null), "{command}");
    }

    cluster.command_ok("terms override api u tokens=overage=5").await;
    let temporary = "terms override api u tokens=overage=9 --expires-in 1h";
    let (code, _, error) = cluster.command(temporary).await;
    assert!(code == Some(4) && error.contains("permanent cap of 5"), "{error}");
    cluster.command_ok(&format!("{temporary} --yes")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cap_in_a_policy_or_a_plan_is_not_lost_without_a_confirmation() {
    let cluster = TestCluster::start_single().await;
    cluster.command_ok("policy put api tokens=10/year,metered,soft,overage=20").await;
    cluster.command_ok("plans put api pro tokens=100,overage=50").await;
    cluster.command_ok("terms plan api u pro").await;
    for (command, loss) in [
        ("policy put api tokens=10/year,metered,soft", "its cap"),
        ("plans put api pro tokens=100,soft", "its cap"),
        ("plans put api pro tokens=100,overage=5", "its choice of soft or hard"),
    ] {
        let arguments = command.split(' ').chain(["--endpoint", cluster.api().url(1)]);
        let (code, _, stderr) = run(&Vec::from_iter(arguments)).output().await;
        assert!(code == Some(4) && stderr.contains(&format!("lose {loss}")), "{command}: {stderr}");
        cluster.command_ok(&format!("{command} --yes")).await;
    }
}

/// Encodes a string or a nested message as a protobuf field. `content` must be under 128 bytes.
pub(super) fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    [&[(number << 3) | 2, u8::try_from(content.len()).unwrap()][..], content].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_responses_omit_soft_limits() {
    let cluster = TestCluster::start_single().await;
    cluster.command_ok("policy put web/user trial=0/1h,soft hard=5/1h").await;
    cluster.command_ok("policy put web/path 0/1h,soft").await;
    cluster.command_ok("policy put web/closed 0/1m trial=0/1h,soft").await;
    let mut tail = follow_would_deny(cluster.api(), "2").await;
    let should_rate_limit = async |key: &str| {
        let descriptor = field(1, [field(1, key), field(2, "u")].concat());
        let message = [field(1, "web"), field(2, descriptor)].concat();
        let frame = [vec![0, 0, 0, 0, u8::try_from(message.len()).unwrap()], message].concat();
        let path = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
        cluster.api().post(1, path, frame).await.body
    };
    // The hard limit of 0 denies this request. The response must end with a reset time of one hour
    // (0x90 0x1c is 3,600 as a varint).
    let denied = should_rate_limit("closed").await;
    assert!(denied.ends_with(&field(4, [0x08, 0x90, 0x1c])), "{denied:?}");
    // Build the protobuf bytes that each status must start with: the code OK (field 1), the hard
    // limit if there is one (field 2), and the number of remaining requests (field 3).
    let limit = field(2, [vec![0x08, 5, 0x10, 3], field(3, "hard")].concat());
    let with_limit = [vec![0x08, 1], limit, vec![0x18, 4]].concat();
    let without_limit = vec![0x08, 1, 0x18, 0xff, 0xff, 0xff, 0xff, 0x0f];
    for (key, status) in [("user", with_limit), ("path", without_limit)] {
        let body = should_rate_limit(key).await;
        // Skip the 5-byte gRPC frame header. The message starts with the overall code OK, followed by the status field.
        assert_eq!(body[5..8], [0x08, 1, 0x12], "{key}: {body:?}");
        assert!(body[9..].starts_with(&status), "{key}: {body:?}");
    }
    let (code, stdout, stderr) = tail.output().await;
    assert_eq!((code, stdout.lines().count()), (Some(0), 2), "{stderr}");
    for (line, key) in stdout.lines().zip(["user", "path"]) {
        assert!(line.ends_with(&format!("web/{key}:u  u  (would deny)")), "{stdout}");
    }
}
