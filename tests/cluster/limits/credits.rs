//! Tests that all prepaid credits can be accounted for: in the list of grants, in statements, and in confirmations.

use reqwest::Method;
use serde_json::{Value, json};

use super::billing::{check, now_ms, policy, post, with_token};
use super::usage::periods;
use crate::support::{Api, Setup, TestCluster, iso};

/// Grants 50 credits for the limit `tokens`, and returns the grant.
async fn grant(api: &Api, type_: &str, identifier: &str, id: &str) -> Value {
    let body =
        json!({"type": type_, "identifier": identifier, "id": id, "limit": "tokens", "amount": 50});
    let response = api.post(1, "/grants", body.to_string()).await;
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

/// Lists grants in the smallest possible pages. Returns the sorted pages, each as its `type/identifier/id` separated by
/// spaces, and the cursors.
async fn list_pages(api: &Api, query: &str) -> (Vec<String>, Vec<String>) {
    let (mut pages, mut cursors) = (Vec::new(), Vec::new());
    let describe = |grant: &Value| {
        ["type", "identifier", "id"].map(|field| grant[field].as_str().unwrap()).join("/")
    };
    loop {
        let cursor = cursors.last().map_or(String::new(), |cursor| format!("&cursor={cursor}"));
        let page = api.get_json(1, &format!("/grants?limit=1&{query}{cursor}")).await;
        let grants: Vec<_> = page["grants"].as_array().unwrap().iter().map(describe).collect();
        pages.extend((!grants.is_empty()).then(|| grants.join(" ")));
        let Some(next) = page["cursor"].as_str() else { break };
        cursors.push(next.to_owned());
    }
    pages.sort();
    (pages, cursors)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outstanding_credits_of_all_customers_are_listed_in_pages_and_as_csv() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    for type_ in ["api", "web"] {
        api.put(1, &format!("/admin/policies/{type_}"), &policy(0, now_ms(api).await)).await;
    }
    for id in ["p", "q", "r"] {
        grant(api, "api", "acme", id).await;
    }
    grant(api, "web", "acme", "p").await;
    let created = iso(grant(api, "api", "=idle", "p").await["createdTime"].as_u64().unwrap());
    check(api, 70).await;

    let [idle, acme, web] = ["api/=idle/p", "api/acme/q api/acme/r", "web/acme/p"];
    for (query, expected) in [
        ("", &[idle, acme, web][..]),
        ("type=api", &[idle, acme]),
        ("identifier=acme", &[acme, web]),
        ("type=api&identifier=acme", &[acme]),
        ("identifier=acm", &[]),
        ("type=other", &[]),
    ] {
        assert_eq!(list_pages(api, query).await.0, expected, "{query}");
    }
    for bad in ["identifier=", "type=", "limit=0", "cursor=00", "format=csv&limit=5", "user=a"] {
        assert_eq!(api.get(1, &format!("/grants?{bad}")).await.status, 400, "{bad}");
    }

    let csv = api.get(1, "/grants?type=api&format=csv").await.text();
    let start = format!(
        "type,identifier,limit,id,amount,used,balance,createdTime,expiresTime\r\n\
         api,'=idle,tokens,p,50,0,50,{created},\r\n\
         api,acme,tokens,q,50,20,30,"
    );
    assert!(csv.starts_with(&start) && csv.lines().count() == 4, "{csv}");
    assert_eq!(cluster.command_ok("grants list api --format csv").await, csv);
    let unchanged = csv.replace("'=idle", "=idle");
    assert_eq!(api.get(1, "/grants?type=api&format=csv&csvEscape=none").await.text(), unchanged);
    assert_eq!(
        cluster.command_ok("grants list api --format csv --csv-escape none").await,
        unchanged
    );
    assert_eq!(
        cluster.command_ok("grants list --json").await.trim_end(),
        api.get(1, "/grants").await.text()
    );
    assert_eq!(
        cluster.command_ok("grants list web").await,
        "TYPE  IDENTIFIER  ID  LIMIT   STATE   AMOUNT  USED  BALANCE  REMOVED  EXPIRES\n\
         web   acme        p   tokens  active  50      0     50       0        -\n"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_of_grants_and_its_cursors_contain_only_the_customers_that_the_token_allows() {
    let cluster = TestCluster::start_as(Setup { nodes: 1, tokens: true, ..Setup::default() }).await;
    let api = cluster.api();
    for type_ in ["api", "api2", "web"] {
        api.put(1, &format!("/admin/policies/{type_}"), &policy(0, now_ms(api).await)).await;
    }
    for identifier in ["a-secret", "b", "b1", "b2", "c-secret", "d1", "e-secret"] {
        grant(api, "api", identifier, "p").await;
    }
    grant(api, "api2", "b-secret", "p").await;
    grant(api, "web", "z", "p").await;

    let shop =
        with_token(api, "shop", "billing", &["api:d", "we", "api:b", "api:b1", "api:cc"]).await;
    let (pages, cursors) = list_pages(&shop, "").await;
    assert_eq!(pages, ["api/b/p", "api/b1/p", "api/b2/p", "api/d1/p", "web/z/p"]);
    let reveals_secret = |cursor: &String| cursor.contains(&hex::encode("secret"));
    assert!(!cursors.iter().any(reveals_secret), "{cursors:?}");
    assert_eq!(shop.get(1, "/grants?format=csv").await.text().lines().count(), 1 + pages.len());
    for query in ["identifier=c-secret", "type=api2"] {
        assert_eq!(shop.get_json(1, &format!("/grants?{query}")).await, json!({"grants": []}));
    }

    // Another token's cursor gives no access to the customer that it points at.
    let foreign = list_pages(api, "").await.1.into_iter().find(reveals_secret).unwrap();
    let page = shop.get_json(1, &format!("/grants?cursor={foreign}")).await;
    assert!(!page.to_string().contains("secret"), "{page}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_period_shows_the_current_plan_and_what_paid_for_its_usage() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    api.put(1, "/admin/policies/api", &policy(100, now_ms(api).await)).await;
    api.put(1, "/admin/policies/api/plans/pro", &json!({"limits": {"tokens": {"requests": 900}}}))
        .await;
    grant(api, "api", "acme", "p").await;
    post(api, "/charge", json!({"cost": {"tokens": 157}})).await;
    assert_eq!(periods(api, 1, "").await[0].get("plan"), Some(&Value::Null));

    post(api, "/terms", json!({"plan": "pro"})).await;
    let csv = api.get(1, "/usage?format=csv").await.text();
    let columns = ",status,plan,allowance,admitted,refunded,corrections,total,paidByAllowance,paidByCredits,overage,";
    assert!(csv.contains(columns) && csv.contains(",open,pro,900,157,0,0,157,100,50,7,"), "{csv}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmation_mentions_credits_exactly_if_the_change_would_strand_them() {
    let cluster = TestCluster::start_single().await;
    let api = cluster.api();
    let restore = "policy put web/user images=5/year,metered tokens=0/year,metered --yes";
    cluster.command_ok(restore).await;
    for (identifier, id) in [("a", "p"), ("a", "q"), ("b", "p")] {
        grant(api, "web/user", identifier, id).await;
    }
    let import = |key: &str| {
        let file = cluster.dir().join(format!("{key}.yaml"));
        std::fs::write(&file, format!("domain: web\ndescriptors: [{{key: {key}}}]")).unwrap();
        format!("policy import {}", file.display())
    };
    for (line, strands_credits) in [
        ("policy put web/user images=5/year,metered", true),
        ("policy put web/user renamed=0/year,metered", true),
        ("policy put web/user tokens=0/year", true),
        ("policy put web/user tokens=0/year,metered", false),
        ("policy put web/user tokens=0/month,metered", false),
        ("policy delete web/user", true),
        (&import("user"), true),
        (&import("other"), true),
    ] {
        let (code, _, stderr) = cluster.command(line).await;
        assert!(code == Some(4) && stderr.contains("--yes"), "{line}: {stderr}");
        let mentions = ["stranded", "customers with credits: 2"].map(|part| stderr.contains(part));
        assert_eq!(mentions, [strands_credits; 2], "{line}: {stderr}");
    }

    cluster.command_ok(&(import("user") + " --yes")).await;
    // Credits that are stranded already need no second confirmation, and are still listed.
    cluster.command_ok(&import("user")).await;
    assert_eq!(list_pages(api, "").await.0.len(), 2);

    cluster.command_ok(restore).await;
    let spend_all =
        |identifier| json!({"type": "web/user", "identifier": identifier, "cost": {"tokens": 100}});
    api.post(1, "/charge/batch", json!({"charges": [spend_all("a"), spend_all("b")]}).to_string())
        .await;
    let path = "/admin/policies/web%2Fuser";
    let unmetered = r#"{"limits":[{"requests":1,"windowMs":1000}]}"#;
    for response in [api.delete(1, path).await, api.send(Method::PUT, 1, path, unmetered).await] {
        let detail = response.problem(409, "confirmation_required");
        assert!(!detail.contains("credits"), "{detail}");
    }
}
