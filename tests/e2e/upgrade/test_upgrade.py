"""Follows docs/operations/upgrade.md from the previous release to the working tree, while the
clients of both releases sell calls."""

import gzip
import json
import time
from datetime import UTC, datetime, timedelta

import pytest

from deployment import NEW, OLD, POLL_S, Deployment
from sellers import TOKENS_PER_SALE, Load, start_sellers
from tallykeep_testing.installed import installed_cluster
from tallykeep_testing.wait import wait_for

VOTERS = [1, 2, 3]
STANDBY = 4
NODES = [*VOTERS, STANDBY]
STATUS = "status --wait-ready 60s"
POLICY = "policy put models minute=100000/1m tokens=0/month,metered"
# These commands set a cap in a policy, a plan and an override.
CAPS = [
    f"{POLICY},overage=500",
    "plans put models capped tokens=100,soft,overage=50",
    "terms override models acme tokens=overage=400",
]
HOURLY_CHECK = "check regular --type hourly --limit 2/1h"
# Both releases must print the same output for these commands, except for new settings.
INSPECTIONS = [
    "policy list",
    "policy get models",
    "plans list models",
    "terms show models acme",
    "grants list",
    "usage",
    "objects limiter models:acme --binding RATE_LIMITER",
    "settings show",
    "query",
]


@pytest.fixture
def site():
    with installed_cluster(len(VOTERS), **OLD.settings) as cluster:
        cluster.add_standby()
        site = Deployment(cluster)
        yield site
        # pytest shows this output only after a failure.
        for node in NODES:
            print(f"Node {node}:", *site.read_log(node).splitlines()[-30:], sep="\n")


@pytest.fixture
def sellers(site):
    url = site.cluster.create_token("check", "billing", "read", options=["--connection-string"])
    with start_sellers(url) as sellers:
        yield sellers


def test_upgrade_and_rollback_keep_all_data_and_fail_no_call(site, sellers):
    assert OLD.number != NEW.number
    load = Load(sellers)
    open_shop(site, sellers)
    jobs = [seller.call("reserve", "acme", 100) for seller in sellers]
    expired_job = reserve_and_expire(site)
    site.run(OLD, f"backup {site.folder}/old.tar")
    check_before_switch(site, "installed")

    for node in NODES:
        site.set_version_max(node)
    with load:
        install(site, load, NEW, [1, STANDBY])
        cause_faults(site, load, 1)
        install(site, load, NEW, [2])
        cause_faults(site, load, 3)
    check_before_switch(site, "mixed")
    with load:
        install(site, load, NEW, [3])
    check_before_switch(site, "upgraded")
    check_backups_are_signed(site)

    with load:
        install(site, load, OLD, NODES)
    check_before_switch(site, "rolled-back")

    with load:
        upgrade_for_good(site, load)
    check_old_release_refuses_data(site)
    check_sales(site, load)
    check_earlier_jobs(site, sellers, jobs)
    check_confirmation(site, expired_job)
    check_earlier_cap(site)
    check_caps(site, sellers)
    check_new_rules(site)
    check_fallback_limits(site)
    site.assert_equal_state()
    check_restore(site, NEW, "old.tar")
    check_restore(site, OLD, "new.tar")
    check_evidence(site)


def open_shop(site, sellers):
    """Creates the archive, the customers, and a first statement with its receipt."""
    (site.folder / "archive").mkdir()
    site.run(OLD, f"settings set --archive file://{site.folder}/archive")
    (site.folder / "keys").write_text(site.fetch(1, "/ledger/tlog/policy"))
    site.run(OLD, POLICY)
    site.run(NEW, "plans put models pro tokens=100,soft")
    for seller in sellers:
        sign_up(site, seller.name, "pro", credits=20)
    sign_up(site, "acme", "pro", credits=1000)
    site.run(OLD, "terms block signup mallory")
    site.run(OLD, HOURLY_CHECK)
    site.run(OLD, "policy put metering open=0/month,metered,soft capped=0/month,metered,soft")
    site.run(OLD, "terms override metering thrifty capped=overage=30")
    site.run(OLD, "terms override models thrifty tokens=50,soft,overage=30")
    assert sellers[0].call("check", "acme", 400) == "allowed"
    assert close_period(site, "acme") == (100, 300, 0)
    site.run(OLD, f"usage acme --receipts {site.folder}/receipts-old")


def sign_up(site, customer, plan, credits):
    # Unlike a calendar month, this period cannot end during the test.
    yesterday = datetime.now(UTC) - timedelta(days=1)
    site.run(OLD, f"terms billing-period models {customer} --anchor {yesterday:%F}")
    site.run(OLD, f"terms plan models {customer} {plan}")
    site.run(NEW, f"grants create models {customer} tokens {credits} --grant-id payment")


def close_period(site, customer):
    """Ends the customer's billing period, and returns the split of its statement."""
    site.run(
        OLD, f"terms billing-period models {customer} --anchor {datetime.now(UTC):%FT%TZ} --yes"
    )
    usage = json.loads(site.fetch(1, f"/usage?identifier={customer}&status=closed"))
    return split(max(usage["periods"], key=lambda period: period["endTime"]))


def split(period):
    return period["paidByAllowance"], period["paidByCredits"], period["overage"]


def reserve_and_expire(site):
    """Returns the id of an expired reservation for all of a new customer's tokens."""
    sign_up(site, "patient", "pro", credits=20)
    line = "reserve patient --type models --cost tokens=120 --expires-in 5s --json"
    job = json.loads(site.run(OLD, line).stdout)["reservation"]
    wait_for("the job has expired", lambda: read_state(site, job) == "expired", interval_s=POLL_S)
    return job


def read_state(site, job):
    return json.loads(site.fetch(1, f"/reservations/{job}"))["state"]


def list_reservations(site, customer):
    page = json.loads(site.fetch(1, f"/reservations?type=models&identifier={customer}"))
    return sorted(one["reservation"] for one in page["reservations"])


def install(site, load, release, nodes):
    """Restarts `nodes` with `release`, one at a time, ending with the leader."""
    leader = site.cluster.leader()
    for node in sorted(nodes, key=lambda node: node == leader):
        site.stop(node)
        site.start(node, release)
        load.wait_for_sales()


def cause_faults(site, load, node):
    """Rebuilds `node` from a leader of the other release, and then kills the leader."""
    assert [voter for voter in VOTERS if site.releases[voter] is site.releases[node]] == [node]
    site.rebuild(node)
    load.wait_for_sales()
    site.crash(site.cluster.leader())
    load.wait_for_sales()


def check_before_switch(site, stage):
    assert site.read_versions() == {site.old_version}
    check_old_rules(site, stage)
    for line in INSPECTIONS:
        printed = site.run(NEW, line).stdout.splitlines()
        known = [row for row in printed if not row.startswith("denial_retention")]
        assert site.run(OLD, line).stdout.splitlines() == known, line
    for node in site.releases:
        assert "DENIALS" in site.run(NEW, "objects top", node=node).stdout
    releases = {node["id"]: node["release"] for node in site.read_status(NEW)["nodes"]}
    assert releases == {node: release.number for node, release in site.releases.items()}
    archive_entry(site, stage)
    site.assert_equal_state()


def check_old_rules(site, stage):
    """Until the switch, every node applies the rules of the old release."""
    for node in VOTERS:
        assert exercise_rules(site, f"{stage}-{node}", node) == {
            "is_hourly_count_kept": False,
            "is_unreserved_check_marked": False,
            "refund_status": 200,
            "cancellation_status": 404 if site.releases[node] is OLD else 503,
            "billed": 5,
        }


def check_new_rules(site):
    assert exercise_rules(site, "switched", 1) == {
        "is_hourly_count_kept": True,
        "is_unreserved_check_marked": True,
        "refund_status": 403,
        "cancellation_status": 200,
        "billed": 0,
    }
    # The count from before the upgrade is still open.
    site.run(NEW, HOURLY_CHECK)
    for release in (OLD, NEW):
        site.run(release, HOURLY_CHECK, codes=(1,))
        denial = site.run(release, "check mallory --type signup --limit 5/1h", codes=(1,))
        assert "blocked" in denial.stdout


def exercise_rules(site, type, node):
    """Sends the requests whose effects depend on the command version, under new types."""

    def run(line, codes=(0,)):
        return site.run(NEW, line, codes, node)

    # Under the old rule, the burst limit starts the shared count again.
    for limit in ("2/1h", "2/1h", "9/1ms"):
        run(f"check acme --type burst-{type} --limit {limit}")
    hourly = run(f"check acme --type burst-{type} --limit 2/1h", codes=(0, 1))

    run(f"policy put {type} calls=250/year,metered jobs=1,concurrency,soft")
    token = site.cluster.create_token("check")
    headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": f"{type};ttl=600"}
    subject = {"type": type, "identifier": "acme"}
    check = subject | {"cost": 5}
    decision = json.loads(site.fetch(node, "/check", "POST", check, headers))
    refund_status = site.post(node, "/refund", subject | {"amount": 1}, headers)
    cancellation_status = site.post(node, "/check/cancel", check, headers)
    (period,) = json.loads(site.fetch(node, f"/usage?type={type}"))["periods"]
    return {
        "is_hourly_count_kept": hourly.returncode == 1,
        "is_unreserved_check_marked": "wouldDeny" in decision,
        "refund_status": refund_status,
        "cancellation_status": cancellation_status,
        "billed": period["total"],
    }


def check_fallback_limits(site):
    """The cap that the old release has stored keeps every client from serving that limit."""
    body = {"checks": [{"type": "metering", "identifier": "stranger", "cost": 0}]}
    (policy,) = json.loads(site.fetch(1, "/check/batch", "POST", body))["policies"]
    assert {one["name"]: "soft" in one for one in policy["limits"]} == {
        "open": True,
        "capped": False,
    }


def archive_entry(site, id):
    """Imports an entry of a past day, and waits until the leader has archived it."""
    time_ms = round((time.time() - timedelta(days=2).total_seconds()) * 1000)
    entry = {"id": f"entry-{id}", "timestamp": time_ms, "type": "shop", "action": "sale"}
    (site.folder / "entry.json").write_text(json.dumps({"entries": [entry]}))
    site.run(OLD, f"import {site.folder}/entry.json")

    def is_archived():
        segments = site.folder.glob("archive/**/*.gz")
        return any(entry["id"].encode() in gzip.decompress(one.read_bytes()) for one in segments)

    wait_for(f"{entry['id']} is archived", is_archived, interval_s=POLL_S)


def upgrade_for_good(site, load):
    """The standby alone delays the switch: first with its release, and then with `version_max`."""
    for node in VOTERS:
        site.remove_version_max(node)
    for nodes, reason in [(VOTERS, f"runs {OLD.number}"), ([STANDBY], "sets version_max")]:
        install(site, load, NEW, nodes)
        assert site.read_versions() == {site.old_version}
        for release in (OLD, NEW):
            assert site.run(release, STATUS).stdout.count("#upgrade_unfinished") == 1
        findings = json.loads(site.fetch(1, "/admin/cluster"))["findings"]
        assert f"waits for node {STANDBY}, which {reason}" in str(findings)
    site.remove_version_max(STANDBY)
    install(site, load, NEW, [STANDBY])
    wait_for("the cluster has switched", lambda: site.read_versions() == {site.old_version + 1})
    assert "waits for node" not in site.run(NEW, STATUS).stdout
    load.wait_for_sales()


def check_old_release_refuses_data(site):
    site.stop(3)
    offset = len(site.read_log(3))
    assert "upgrade this node" in site.run(OLD, f"serve --config {site.config(3)}", (1,)).stderr
    site.start(3, NEW)
    site.assert_equal_state()
    assert not list(site.folder.glob("*/lib/data/quarantine/*"))
    assert "installed a snapshot" not in site.read_log(3)[offset:]


def check_sales(site, load):
    for seller, sales in load.sales.items():
        assert close_period(site, seller.name) == (100, 20, sales * TOKENS_PER_SALE - 120)


def check_earlier_jobs(site, sellers, jobs):
    assert list_reservations(site, "acme") == sorted(jobs)
    for seller, job in zip(sellers, jobs, strict=True):
        seller.call("commit", job, 70)
    # Six jobs cost 420 tokens, of which the allowance pays 100. The first period left 700 credits.
    assert close_period(site, "acme") == (100, 320, 0)
    for seller in sellers:
        account = seller.call("inspect", "acme")
        assert [grant["balance"] for grant in account["grants"]] == [380]
        statements = [split(one) for one in account["periods"] if one["status"] == "closed"]
        assert sorted(statements) == [(100, 300, 0), (100, 320, 0)]


def check_confirmation(site, job):
    assert json.loads(site.fetch(1, f"/reservations/{job}/confirm", "POST"))["state"] == "open"
    assert list_reservations(site, "patient") == [job]
    site.run(OLD, f"reservation commit {job} --cost tokens=110")
    assert close_period(site, "patient") == (100, 10, 0)


def check_earlier_cap(site):
    """A cap that the old release has stored outlives its override."""
    for release, line, limit in [
        (OLD, "override models thrifty tokens=60,soft", "tokens=60/month,metered,soft,overage=30"),
        (OLD, "remove models thrifty --override tokens", "tokens=0/month,metered,overage=30"),
        (NEW, "remove models thrifty --cap tokens", "tokens=0/month,metered"),
    ]:
        assert site.run(release, f"terms {line}").stdout.split()[-1] == limit


def check_caps(site, sellers):
    for line in CAPS:
        site.run(NEW, line)
    for seller in sellers:
        customer = f"capped-{seller.name}"
        sign_up(site, customer, "capped", credits=20)
        # The allowance, the credits and the cap cover 170 tokens.
        assert seller.call("check", customer, 160) == "allowed"
        assert seller.call("reserve", customer, 11) == "insufficient_credits"
        seller.call("commit", seller.call("reserve", customer, 10), 10)
        assert seller.call("check", customer, 1) == "insufficient_credits"
        account = seller.call("inspect", customer)
        assert account["terms"]["plan"] == "capped"
        assert [split(period) for period in account["periods"]] == [(100, 20, 50)]

    # A customer from before the upgrade has a new allowance, 380 credits, and a cap of 400.
    site.run(OLD, "check acme --type models --cost tokens=880")
    denial = site.run(OLD, "check acme --type models --cost tokens=1", codes=(1,))
    assert "insufficient_credits" in denial.stdout
    assert "overage=500" in site.run(NEW, "policy list").stdout
    for release in (NEW, OLD):
        for line in INSPECTIONS:
            site.run(release, line)


def check_evidence(site):
    """Each release verifies what both have written, with the keys from before the upgrade."""
    archive_entry(site, "switched")
    site.run(NEW, f"usage acme --receipts {site.folder}/receipts-new")
    # The rebuilt nodes have new keys, which only the ledger proves.
    ledger = site.folder / "ledger.bundle"
    site.run(NEW, f"export --bundle {ledger}")
    (earlier,) = site.folder.glob("receipts-old/*")
    first, second = site.folder.glob("receipts-new/*")
    for release in (OLD, NEW):
        for files in (earlier, f"{first} {second} {ledger}", site.folder / "archive"):
            site.run(release, f"verify --trust-policy {site.folder}/keys {files}")


def check_backups_are_signed(site):
    """Each release verifies the backups of both."""
    site.run(OLD, f"backup {site.folder}/new.tar")
    recovery_file = site.folder / "1/etc/recovery.toml"
    for release in (OLD, NEW):
        for backup in ("old.tar", "new.tar"):
            site.run(
                release, f"restore --check {site.folder / backup} --recovery-file {recovery_file}"
            )


def check_restore(site, release, backup):
    """Restores a backup from before the switch, when acme's jobs were still open."""
    options = f"--restore {site.folder / backup} --recovery-file {site.folder}/1/etc/recovery.toml"
    with installed_cluster(1, "--drill", *options.split(), **release.settings) as drill:
        grants = json.loads(drill.run("grants", "list", "models", "acme", "--json"))["grants"]
        assert [grant["balance"] for grant in grants] == [700]
        usage = drill.run("usage", "acme", "--period-status", "closed", "--format", "ndjson")
        assert split(json.loads(usage)) == (100, 300, 0)
