//! Follows the endorsements in a ledger, from the keys in the auditor's trust policy to the cluster's current keys.
//!
//! The events are not trusted yet. An endorsement is a signed checkpoint of the ledger, so it vouches for the event that
//! announces the new keys, and for everything before that event. New keys can therefore only extend the ledger.

use tallykeep_primitives::time::format_millis;
use tallykeep_tlog::{Endorser, Event, MemoryTree, Origin, SignedCheckpoint, Signers, TrustPolicy};

/// A thief of the recovery key writes the whole ledger, so the absence of a restore in it proves nothing.
const RECOVERY_CAVEAT: &str = " The cluster was restored or lost its keys. Only a ledger kept from before proves the \
    earlier history.";

/// Returns `kept` with the newest keys that are endorsed in `events`, and a note about each change. Retired keys of
/// nodes are not part of the result. `tree` is the tree of the events.
pub(super) fn follow_endorsements(
    kept: &TrustPolicy,
    cluster: &str,
    tree: &MemoryTree,
    events: &[(u64, Event)],
) -> (TrustPolicy, Vec<String>) {
    let mut policy = kept.clone();
    let mut notes = Vec::new();
    let mut announced = Vec::new();
    // The index of the event that announced the keys in `policy`. Earlier keys are retired, although the nodes that
    // endorsed them may still be trusted.
    let mut current = None;
    let mut has_reached_kept = false;
    for (index, (at_ms, event)) in (0..).zip(events) {
        if let Event::Signers(signers) = event {
            // Nodes may have cosigned those keys, so a copy of the ledger could endorse them.
            if let Some(&(_, skipped)) =
                announced.last().filter(|(event, _)| current.is_some_and(|it| it < *event))
            {
                let time = format_millis(*at_ms);
                let ids = format_ids(skipped);
                notes.push(format!("Note: at {time}, the keys of the nodes {ids} were replaced before an endorsement."));
            }
            announced.push((index, signers));
            if !has_reached_kept && kept.has_same_nodes(&signers.to_policy(cluster, "")) {
                policy = kept.clone();
                current = Some(index);
                has_reached_kept = true;
            }
        }
        let Event::Endorsed { checkpoint } = event else { continue };
        let Some(signed) = SignedCheckpoint::parse(checkpoint) else { continue };
        let origin = &signed.checkpoint.origin;
        let size = signed.checkpoint.size;
        let is_prefix = Origin::parse(origin).is_some_and(|origin| origin.is_ledger())
            && tree.root_at(size) == Some(signed.checkpoint.root);
        let endorsed = announced.iter().rfind(|(event, _)| is_prefix && *event < size);
        let Some(&(event, signers)) = endorsed else { continue };
        let (endorser, caveat) = match policy.find_endorser(&signed) {
            Some(Endorser::RecoveryKey) if current <= Some(event) => {
                ("the recovery key", RECOVERY_CAVEAT)
            }
            Some(Endorser::Nodes) if current.is_some_and(|it| it < event) => {
                ("the previous nodes", "")
            }
            _ => continue,
        };
        policy = policy.with_keys_of(signers.to_policy(cluster, origin));
        current = Some(event);
        let time = format_millis(*at_ms);
        let ids = format_ids(signers);
        notes.push(format!(
            "Note: at {time}, {endorser} endorsed the keys of the nodes {ids}.{caveat}"
        ));
    }
    (policy, notes)
}

fn format_ids(signers: &Signers) -> String {
    Vec::from_iter(signers.nodes.iter().map(|signer| signer.node.to_string())).join(", ")
}
