//! Trust policies, which specify the signatures that a valid checkpoint needs: c2sp.org/tlog-policy.

use std::collections::BTreeMap;

use super::checkpoint::SignedCheckpoint;
use super::event::{Signer, Signers};
use super::note::{KeyKind, VerifierKey};
use super::origin::Origin;
use super::parse_decimal;

/// The name of the group of the cluster's nodes.
const NODES: &str = "majority";
/// The name of the recovery key. The format has no line for such a key, so it is a witness that is in no group.
const RECOVERY: &str = "recovery";

/// The trusted keys of logs and witnesses, and the quorum of witnesses that must cosign a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustPolicy {
    logs: Vec<VerifierKey>,
    /// The named witnesses and groups, in the order of the file. A group may only refer to rules that precede it.
    rules: Vec<(String, Rule)>,
    /// The name of the witness or group that must cosign a checkpoint; `None` if no cosignature is needed.
    quorum: Option<String>,
    /// The key that may endorse new keys by itself. It never counts toward the quorum.
    recovery: Option<VerifierKey>,
}

/// Who vouches for new signing keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endorser {
    /// A majority of the previous nodes.
    Nodes,
    /// The operator's recovery key.
    RecoveryKey,
}

/// A verified cosignature: which witness signed, and when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cosignature {
    /// The witness's name.
    pub name: String,
    /// The witness's public Ed25519 key.
    pub public: [u8; 32],
    /// The cosignature's timestamp, in seconds since the Unix epoch.
    pub at_s: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Rule {
    Witness(VerifierKey),
    /// At least this number of these witnesses and groups must have signed.
    Group(usize, Vec<String>),
}

impl Signers {
    /// Returns the trust policy that requires these keys for the log `origin` of the named cluster.
    pub fn to_policy(&self, cluster: &str, origin: &str) -> TrustPolicy {
        let log = VerifierKey { name: origin.to_owned(), kind: KeyKind::Log, public: self.log };
        let nodes = self.nodes.iter().map(|&Signer { node, key }| VerifierKey {
            name: Origin::node_name(cluster, node),
            kind: KeyKind::Cosigner,
            public: key,
        });
        TrustPolicy::requiring_majority(log, nodes.collect())
    }
}

impl TrustPolicy {
    /// Creates a trust policy that requires the log's signature and cosignatures from a majority of `witnesses`.
    pub fn requiring_majority(log: VerifierKey, witnesses: Vec<VerifierKey>) -> Self {
        let names: Vec<_> = (1..=witnesses.len()).map(|number| format!("node{number}")).collect();
        let group = Rule::Group(witnesses.len() / 2 + 1, names.clone());
        let mut rules: Vec<_> =
            names.into_iter().zip(witnesses.into_iter().map(Rule::Witness)).collect();
        rules.push((NODES.to_owned(), group));
        Self { logs: vec![log], rules, quorum: Some(NODES.to_owned()), recovery: None }
    }

    /// Names the recovery key, if the cluster has one.
    #[must_use]
    pub fn with_recovery_key(self, recovery: Option<VerifierKey>) -> Self {
        Self { recovery, ..self }
    }

    /// Replaces the nodes with those of `successor`, which is from [`Self::requiring_majority`], and adds its log.
    #[must_use]
    pub fn with_keys_of(mut self, successor: Self) -> Self {
        let retired = match self.rules.iter().find(|(name, _)| name == NODES) {
            Some((_, Rule::Group(_, members))) => members.clone(),
            _ => Vec::new(),
        };
        self.rules.retain(|(name, _)| name != NODES && !retired.contains(name));
        self.rules.splice(..0, successor.rules);
        self.logs.retain(|log| !successor.logs.contains(log));
        self.logs.extend(successor.logs);
        self
    }

    /// Returns true if this trust policy requires the same nodes as `other`, which is from [`Self::requiring_majority`].
    pub fn has_same_nodes(&self, other: &Self) -> bool {
        other.rules.iter().all(|rule| self.rules.contains(rule))
    }

    /// Returns who of those who may endorse new keys has cosigned the checkpoint, if anybody. The nodes can endorse
    /// only for their own incarnation.
    pub fn find_endorser(&self, signed: &SignedCheckpoint) -> Option<Endorser> {
        let text = signed.checkpoint.text();
        let has_signed =
            |key: &VerifierKey| signed.signatures.iter().any(|it| key.verify(&text, it));
        if self.recovery.as_ref().is_some_and(has_signed) {
            return Some(Endorser::RecoveryKey);
        }
        let is_own = self.log_keys(&signed.checkpoint.origin).next().is_some();
        (is_own && self.is_satisfied(NODES, has_signed)).then_some(Endorser::Nodes)
    }

    /// Extends a trust policy from [`Self::requiring_majority`] to also require a majority of these external witnesses,
    /// if there are any. Any two majorities share a witness, so two conflicting histories cannot both be accepted.
    #[must_use]
    pub fn with_witnesses(mut self, witnesses: Vec<VerifierKey>) -> Self {
        if witnesses.is_empty() {
            return self;
        }
        let names: Vec<_> =
            (1..=witnesses.len()).map(|number| format!("outside{number}")).collect();
        let outside = Rule::Group(witnesses.len() / 2 + 1, names.clone());
        self.rules.extend(names.into_iter().zip(witnesses.into_iter().map(Rule::Witness)));
        self.rules.push(("outside".to_owned(), outside));
        let both = self.quorum.replace("witnessed".to_owned()).into_iter();
        let both: Vec<_> = both.chain(["outside".to_owned()]).collect();
        self.rules.push(("witnessed".to_owned(), Rule::Group(both.len(), both)));
        self
    }

    /// Parses a trust policy file.
    ///
    /// # Errors
    /// A message with the number of the invalid line.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut policy = Self { logs: Vec::new(), rules: Vec::new(), quorum: None, recovery: None };
        let mut has_quorum = false;
        // Mail and editors add blank space, such as CR, to the ends of lines. It cannot hide a rule.
        for (number, line) in (1..).zip(text.lines().map(str::trim_end)) {
            let words: Vec<_> = line.split([' ', '\t']).filter(|word| !word.is_empty()).collect();
            let read = match words[..] {
                _ if line.contains(|one: char| one.is_ascii_control() && one != '\t') => {
                    Err("it has a control character")
                }
                [] => Ok(()),
                [word, ..] if word.starts_with('#') => Ok(()),
                ["log", key] | ["log", key, _] => {
                    policy.parse_key(key, KeyKind::Log).map(|key| policy.logs.push(key))
                }
                ["witness", RECOVERY, key] if policy.recovery.is_none() => {
                    policy.parse_key(key, KeyKind::Cosigner).map(|key| policy.recovery = Some(key))
                }
                ["witness", name, key] | ["witness", name, key, _] => policy
                    .parse_key(key, KeyKind::Cosigner)
                    .and_then(|key| policy.add_rule(name, Rule::Witness(key))),
                ["group", name, needed, ref members @ ..] => policy
                    .parse_group(needed, members)
                    .and_then(|group| policy.add_rule(name, group)),
                ["quorum", _] if has_quorum => Err("there is a quorum already"),
                ["quorum", name] if name == "none" || policy.has_rule(name) => {
                    has_quorum = true;
                    policy.quorum = (name != "none").then(|| name.to_owned());
                    Ok(())
                }
                ["quorum", _] => Err("no earlier witness or group has this name"),
                _ => Err("expected log, witness, group or quorum, with its arguments"),
            };
            read.map_err(|why| format!("line {number} of the trust policy is invalid: {why}"))?;
        }
        if has_quorum {
            Ok(policy)
        } else {
            Err("the trust policy has no line `quorum`".to_owned())
        }
    }

    fn has_rule(&self, name: &str) -> bool {
        self.rules.iter().any(|(known, _)| known == name)
    }

    fn add_rule(&mut self, name: &str, rule: Rule) -> Result<(), &'static str> {
        if name == "none" || self.has_rule(name) {
            return Err("this name is taken");
        }
        self.rules.push((name.to_owned(), rule));
        Ok(())
    }

    /// Parses a key. Rejects a key that is already listed, because it would count twice.
    fn parse_key(&self, text: &str, kind: KeyKind) -> Result<VerifierKey, &'static str> {
        let key = VerifierKey::parse(text).filter(|key| key.kind == kind).ok_or("malformed key")?;
        match self.logs.iter().chain(self.witnesses()).any(|known| known.public == key.public) {
            true => Err("this key is listed twice"),
            false => Ok(key),
        }
    }

    /// Parses a group. Rejects a member that is already in this or another group, because it would count twice.
    fn parse_group(&self, needed: &str, members: &[&str]) -> Result<Rule, &'static str> {
        let is_member = |name: &str| {
            let is_in = |rule: &Rule| matches!(rule, Rule::Group(_, all) if all.iter().any(|one| one == name));
            self.rules.iter().any(|(_, rule)| is_in(rule))
        };
        for (before, member) in members.iter().enumerate() {
            if !self.has_rule(member) {
                return Err("no earlier witness or group has the name of this member");
            }
            if members[..before].contains(member) || is_member(member) {
                return Err("a member is listed twice");
            }
        }
        let needed = match needed {
            "all" => Some(members.len()),
            "any" => Some(1),
            needed => parse_decimal(needed).and_then(|needed| needed.try_into().ok()),
        };
        let needed = needed.filter(|needed| (1..=members.len()).contains(needed));
        let needed = needed.ok_or("expected all, any, or a number up to that of the members")?;
        Ok(Rule::Group(needed, members.iter().map(|&member| member.to_owned()).collect()))
    }

    /// Returns the keys of all witnesses, including the nodes.
    pub fn witnesses(&self) -> impl Iterator<Item = &VerifierKey> {
        self.rules.iter().filter_map(|(_, rule)| match rule {
            Rule::Witness(key) => Some(key),
            Rule::Group(..) => None,
        })
    }

    /// Returns the keys that may sign checkpoints of the log `origin`, with `origin` as their key name. All logs of one
    /// ledger share a key.
    fn log_keys(&self, origin: &str) -> impl Iterator<Item = VerifierKey> {
        let ledger = Origin::parse(origin).map(|origin| origin.ledger_origin());
        let shares_ledger = move |name: &str| {
            Origin::parse(name).is_some_and(|log| Some(log.ledger_origin()) == ledger)
        };
        let keys =
            self.logs.iter().filter(move |log| log.name == origin || shares_ledger(&log.name));
        keys.map(|log| VerifierKey { name: origin.to_owned(), ..*log })
    }

    /// Formats the trust policy as a file.
    pub fn to_text(&self) -> String {
        let logs = self.logs.iter().map(|log| format!("log {}\n", log.to_text()));
        let rules = self.rules.iter().map(|(name, rule)| match rule {
            Rule::Witness(key) => format!("witness {name} {}\n", key.to_text()),
            Rule::Group(needed, members) => {
                format!("group {name} {needed} {}\n", members.join(" "))
            }
        });
        let quorum = self.quorum.as_deref().unwrap_or("none");
        let recovery =
            self.recovery.iter().map(|key| format!("witness {RECOVERY} {}\n", key.to_text()));
        logs.chain(rules).chain(recovery).collect::<String>() + &format!("quorum {quorum}\n")
    }

    /// Verifies a checkpoint's signatures and the quorum. Returns the cosignatures of the trust policy's witnesses.
    ///
    /// # Errors
    /// If the quorum is not met, or as [`Self::verify_cosignatures`].
    pub fn check(&self, signed: &SignedCheckpoint) -> Result<Vec<Cosignature>, String> {
        let cosigned = self.verify_cosignatures(signed)?;
        if !self.has_quorum(&cosigned) {
            let count = cosigned.len();
            return Err(format!(
                "too few witnesses of the trust policy have signed this checkpoint: {count}"
            ));
        }
        Ok(cosigned)
    }

    /// Verifies a checkpoint's signatures, and returns the cosignatures without requiring a quorum. Ignores unknown
    /// keys.
    ///
    /// # Errors
    /// If no trusted log has signed, or a signature by a trusted key is invalid.
    pub fn verify_cosignatures(
        &self,
        signed: &SignedCheckpoint,
    ) -> Result<Vec<Cosignature>, String> {
        let origin = &signed.checkpoint.origin;
        let cosigned = self.check_signatures(signed)?;
        cosigned.ok_or_else(|| {
            format!("no log of the trust policy has signed this checkpoint of {origin}, which may belong to another cluster")
        })
    }

    /// Like [`Self::verify_cosignatures`], but returns `None` if no trusted log has signed.
    ///
    /// # Errors
    /// If a signature by a trusted key is invalid.
    pub fn check_signatures(
        &self,
        signed: &SignedCheckpoint,
    ) -> Result<Option<Vec<Cosignature>>, String> {
        let SignedCheckpoint { checkpoint, signatures } = signed;
        let origin = &checkpoint.origin;
        let text = checkpoint.text();
        let mut has_log = false;
        let mut cosigned = Vec::new();
        let logs: Vec<_> = self.log_keys(origin).collect();
        for key in logs.iter().chain(self.witnesses()) {
            let Some(signature) = signatures.iter().find(|one| key.matches_id(one)) else {
                continue;
            };
            if !key.verify(&text, signature) {
                return Err(format!("the signature of {} is invalid", key.name));
            }
            let name = key.name.clone();
            let public = key.public;
            match key.kind {
                KeyKind::Log => has_log = true,
                KeyKind::Cosigner => {
                    cosigned.push(Cosignature { name, public, at_s: signature.timestamp_s() })
                }
            }
        }
        Ok(has_log.then_some(cosigned))
    }

    /// Returns true if these cosignatures satisfy the quorum.
    pub fn has_quorum(&self, cosigned: &[Cosignature]) -> bool {
        let has_signed = |key: &VerifierKey| cosigned.iter().any(|one| one.public == key.public);
        self.quorum.as_ref().is_none_or(|quorum| self.is_satisfied(quorum, has_signed))
    }

    /// Returns true if the external witnesses that `agrees` accepts are enough for the quorum of the ledger `origin`.
    /// The nodes count as agreeing, unless they are a quorum without any witness.
    pub fn has_witness_quorum(
        &self,
        origin: Origin<'_>,
        agrees: impl Fn(&VerifierKey) -> bool,
    ) -> bool {
        let Some(quorum) = &self.quorum else { return false };
        let is_node = |key: &VerifierKey| origin.is_node(&key.name);
        let needs_witness = !self.is_satisfied(quorum, is_node);
        self.is_satisfied(quorum, |key| if is_node(key) { needs_witness } else { agrees(key) })
    }

    /// Returns true if the witness named `wanted` has signed, or if the group of that name has enough members that did.
    fn is_satisfied(&self, wanted: &str, has_signed: impl Fn(&VerifierKey) -> bool) -> bool {
        let mut satisfied = BTreeMap::<&str, bool>::new();
        for (name, rule) in &self.rules {
            let is_met = match rule {
                Rule::Witness(key) => has_signed(key),
                Rule::Group(needed, members) => {
                    members.iter().filter(|member| satisfied[member.as_str()]).count() >= *needed
                }
            };
            satisfied.insert(name, is_met);
        }
        satisfied.get(wanted) == Some(&true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Checkpoint, SecretKey};

    fn keys() -> (SecretKey, [SecretKey; 3]) {
        (SecretKey::new(&[9; 32]), [1, 2, 3].map(|seed| SecretKey::new(&[seed; 32])))
    }

    fn policy() -> TrustPolicy {
        let (log, nodes) = keys();
        let nodes = (1..)
            .zip(nodes)
            .map(|(id, key)| key.verifier_key(format!("c/node{id}"), KeyKind::Cosigner));
        TrustPolicy::requiring_majority(
            log.verifier_key("c/1".to_owned(), KeyKind::Log),
            nodes.collect(),
        )
    }

    #[test]
    fn a_checkpoint_needs_signatures_of_the_log_and_a_majority_of_nodes() {
        let policy = policy();
        assert_eq!(TrustPolicy::parse(&policy.to_text()).as_ref(), Ok(&policy));
        let checkpoint = Checkpoint { origin: "c/1".to_owned(), size: 3, root: [7; 32] };
        let (log, nodes) = keys();
        let by_log = log.sign("c/1".to_owned(), &checkpoint.text());
        let by_node =
            |node: usize| nodes[node - 1].cosign(format!("c/node{node}"), &checkpoint.text(), 1);
        let check = |signatures| {
            policy.check(&SignedCheckpoint { checkpoint: checkpoint.clone(), signatures })
        };
        let cosigned = [1, 3].map(|id| Cosignature {
            name: format!("c/node{id}"),
            public: nodes[id - 1].public(),
            at_s: 1,
        });
        assert_eq!(check(vec![by_log.clone(), by_node(1), by_node(3)]).unwrap(), cosigned);
        assert!(check(vec![by_log.clone(), by_node(2)]).unwrap_err().contains("too few"));
        assert!(
            check(vec![by_log.clone(), by_node(2), by_node(2)]).is_err(),
            "one witness counts once"
        );
        assert!(check(vec![by_node(1), by_node(2), by_node(3)]).unwrap_err().contains("no log"));
        let forged = nodes[0].cosign("c/node2".to_owned(), &checkpoint.text(), 1);
        assert!(check(vec![by_log.clone(), by_node(1), forged]).is_err());
        let mut invalid = by_node(2);
        invalid.bytes[20] ^= 1;
        assert!(
            check(vec![by_log, by_node(1), invalid, by_node(3)]).unwrap_err().contains("invalid")
        );
    }

    #[test]
    fn an_invalid_trust_policy_is_rejected_with_its_line_number() {
        let text = policy().to_text();
        for (wrong, expected) in [
            (text.replace("quorum majority\n", ""), "no line `quorum`"),
            (text.replace("quorum majority", "quorum other"), "line 6"),
            (text.replace("majority 2", "majority 4"), "line 5"),
            (text.replace("2 node1", "2 node9"), "line 5"),
            (text.replace("log c", "log d"), "line 1"),
            (text.replace("node1 node2", "node1 node1"), "listed twice"),
            (text.replace("quorum majority", "group again any node1"), "listed twice"),
            (text.clone() + &text.lines().nth(1).unwrap().replace(" node1", " x"), "listed twice"),
            (text.replace("majority 2", "majority +2"), "line 5"),
            (text.replace("\nquorum", "\n# \rquorum"), "control character"),
            (text.replace("witness node2", "witness node1"), "line 3"),
            (format!("{text}quorum none\n"), "line 7"),
        ] {
            let error = TrustPolicy::parse(&wrong).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let nested =
            text.replace("quorum majority", "# all of them\ngroup all all majority\n\nquorum all");
        assert!(TrustPolicy::parse(&nested).is_ok());
    }
}
