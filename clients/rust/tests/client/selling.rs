//! Runs the guide's patterns for credits, subscriptions and queued jobs with default options, through a killed leader
//! and through a total outage.

use std::cell::Cell;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use serde_json::json;
use tallykeep_client::{Check, Client, Cost, Decision, OnExpiry, Reason, ReservationError};

use crate::nodes::Cluster;
use crate::outages::list_doubtful_costs;
use crate::unbilled::Unbilled;
use crate::wait::wait_for;

const PRICE: u64 = 100;
const JOB_ESTIMATE: u64 = 400;
const JOB_COST: u64 = 250;

/// A customer, and the seller's own record of its purchases.
struct Customer {
    identifier: &'static str,
    type_: &'static str,
    served: Cell<u64>,
    /// What the fallback has denied. The cluster may have billed it, if only the response was lost.
    undecided: Cell<u64>,
}

impl Customer {
    fn new(identifier: &'static str, type_: &'static str) -> Self {
        Self { identifier, type_, served: Cell::new(0), undecided: Cell::new(0) }
    }

    async fn buy(&self, client: &Client) -> Decision {
        let check = Check::new(self.identifier, self.type_).cost([("credits", PRICE)]);
        let decision = client.check(check).await.unwrap();
        if decision.allowed {
            self.served.update(|served| served + PRICE);
        } else if !decision.counted {
            self.undecided.update(|undecided| undecided + PRICE);
        }
        decision
    }

    /// Returns a field of the customer's usage, summed over all billing periods.
    async fn read_usage(&self, client: &Client, field: &str) -> u64 {
        let parameters = [("type", self.type_), ("identifier", self.identifier)];
        let page = client.query_usage(&parameters).await.unwrap();
        page["periods"].as_array().unwrap().iter().map(|one| one[field].as_u64().unwrap()).sum()
    }
}

/// Returns the id of the job's reservation, or the reason for its denial.
async fn create_job(client: &Client) -> Result<String, Reason> {
    let check = Check::new("acme", "transcripts").cost([("credits", JOB_ESTIMATE)]);
    let reserved = client.reserve(check, Duration::from_hours(1), OnExpiry::Release).await.unwrap();
    reserved
        .reservation
        .map(|one| one.into_id().unwrap())
        .ok_or_else(|| reserved.decision.reason.unwrap())
}

/// Runs a job as a queue does: again and again, until it is billed.
async fn run_job(client: &Client, id: &str) {
    wait_for("the job is billed", async || match client.reservation(id).confirm().await {
        Ok(run) => run.commit(Cost::from([("credits", JOB_COST)])).await.is_ok(),
        Err(ReservationError::Committed) => true,
        Err(ReservationError::Denied(_)) => false,
        Err(error) => panic!("{error}"),
    })
    .await;
}

/// Stores the policies, and the credits and terms of the customers, with a client that the seller does not use.
async fn set_up(cluster: &Cluster) {
    for command in [
        "policy put images credits=0/month,metered",
        "policy put studio minute=600/1m credits=0/month,metered",
        "plans put studio pay-as-you-go credits=1000,soft,overage=500",
        "policy put transcripts credits=0/month,metered",
        "policy put renders credits=0/month,metered,soft",
        "policy put meter credits=0/month,metered,soft",
        "policy put search minute=600/1m",
    ] {
        cluster.call(&format!("run {command}")).await;
    }
    let billing = cluster.builder().timeout(Duration::from_secs(60)).build().unwrap();
    billing.grant("acme", "images", "pay-1", ("credits", 1_200), None).await.unwrap();
    billing.grant("acme", "transcripts", "pay-2", ("credits", 1_100), None).await.unwrap();
    // With this anchor, no period ends during the test.
    let period = json!({"anchorTime": (UNIX_EPOCH.elapsed().unwrap().as_secs() - 60) * 1_000});
    let plan = json!({"plan": "pay-as-you-go", "billingPeriod": period});
    billing.change_terms("acme", "studio", plan).await.unwrap();
    let cap = json!({"overrides": {"credits": {"overage": 300}}, "billingPeriod": period});
    billing.change_terms("unseen", "renders", cap).await.unwrap();
}

#[tokio::test]
async fn default_options_exceed_no_limit_or_cap_through_a_killed_leader_and_a_total_outage() {
    Unbilled::capture();
    let cluster = Cluster::start(3).await;
    set_up(&cluster).await;
    let client = Client::from_url(&cluster.url).unwrap();
    let [prepaid, subscriber, unseen, uncapped, metered] = [
        ("acme", "images"),
        ("acme", "studio"),
        ("unseen", "renders"),
        ("uncapped", "renders"),
        ("only metered", "meter"),
    ]
    .map(|(identifier, type_)| Customer::new(identifier, type_));
    let search = async || client.check(Check::new("acme", "search")).await.unwrap();

    for customer in [&prepaid, &subscriber, &uncapped, &metered] {
        wait_for("a purchase is decided", async || customer.buy(&client).await.counted).await;
    }
    wait_for("a search is decided", async || search().await.counted).await;
    let first = create_job(&client).await.unwrap();

    let leader = cluster.leader().await;
    let killed = Cell::new(false);
    let kill = async {
        cluster.signal(leader, "KILL").await;
        killed.set(true);
    };
    // The first purchases race with the kill, and the last ones wait for the election.
    let shop = async |customer: &Customer| {
        join_all([(); 3].map(|()| customer.buy(&client))).await;
        wait_for("the leader is killed", async || killed.get()).await;
        join_all([(); 3].map(|()| customer.buy(&client))).await;
    };
    tokio::join!(kill, join_all([&prepaid, &subscriber, &metered].map(shop)));
    run_job(&client, &first).await;
    wait_for("the cluster decides again", async || search().await.counted).await;
    let [running, queued] =
        [create_job(&client).await.unwrap(), create_job(&client).await.unwrap()];
    let running = client.reservation(&running).confirm().await.unwrap();

    for id in 1..=3 {
        cluster.signal(id, "KILL").await;
    }
    for _ in 0..20 {
        let decision = search().await;
        assert!(decision.allowed && !decision.counted);
        assert!(metered.buy(&client).await.allowed);
    }
    for customer in [&prepaid, &subscriber, &unseen] {
        let undecided = customer.undecided.get();
        let denial = customer.buy(&client).await;
        let expected = (Some(Reason::Outage), Some(1));
        assert_eq!((denial.reason, denial.retry_after_s), expected, "{}", customer.type_);
        // No node is running, so none can have billed this.
        customer.undecided.set(undecided);
    }
    assert_eq!(create_job(&client).await, Err(Reason::Outage));
    let refusal = client.reservation(&queued).confirm().await;
    assert!(matches!(refusal, Err(ReservationError::Denied(_))), "{refusal:?}");
    drop(running.commit(Cost::from([("credits", JOB_COST)])));

    cluster.call("start 1 2 3").await;
    run_job(&client, &queued).await;
    for (customer, bound, cap) in
        [(&prepaid, 1_200, 0), (&subscriber, 1_500, 500), (&unseen, 300, 300)]
    {
        let is_spent =
            async || customer.buy(&client).await.reason == Some(Reason::InsufficientCredits);
        wait_for("the customer can buy no more", is_spent).await;
        assert_eq!(customer.read_usage(&client, "total").await, bound, "{}", customer.type_);
        assert_eq!(customer.read_usage(&client, "overage").await, cap, "{}", customer.type_);
        let (served, undecided) = (customer.served.get(), customer.undecided.get());
        assert!((served..=served + undecided).contains(&bound), "{}: {served}", customer.type_);
    }
    wait_for("all usage is delivered", async || client.flush().await).await;
    let (served, billed) = (metered.served.get(), metered.read_usage(&client, "total").await);
    let in_doubt = list_doubtful_costs(metered.identifier).iter().sum::<u64>();
    assert!((served - in_doubt..=served).contains(&billed), "{served} {in_doubt} {billed}");
    assert!(billed >= 20 * PRICE);
    let jobs = Customer::new("acme", "transcripts");
    assert_eq!(jobs.read_usage(&client, "paidByCredits").await, 3 * JOB_COST);
    assert_eq!(jobs.read_usage(&client, "overage").await, 0);
    assert_eq!(create_job(&client).await, Err(Reason::InsufficientCredits));
}
