//! The log's side of c2sp.org/tlog-witness: the request `add-checkpoint`, and what its answers mean.

use std::io;

use futures_util::future::BoxFuture;

use tallykeep_tlog::{Hash, Signature, SignedCheckpoint, VerifierKey, to_base64};

/// Asks a witness to cosign a checkpoint.
#[derive(Clone, Debug)]
pub struct AddCheckpoint {
    /// The size that the witness is believed to have cosigned last; 0 if none.
    pub old: u64,
    /// Proves that the checkpoint's tree begins with the tree of that size.
    pub proof: Vec<Hash>,
    /// The checkpoint.
    pub signed: SignedCheckpoint,
}

impl AddCheckpoint {
    /// The body of the request.
    pub(super) fn to_text(&self) -> String {
        let proof: String = self.proof.iter().map(|hash| to_base64(hash) + "\n").collect();
        format!("old {}\n{proof}\n{}", self.old, self.signed.to_text())
    }
}

/// Reaches a witness: over HTTP, or in a simulation.
pub trait WitnessClient: Send + Sync {
    /// Sends a request. Returns the status and the body of the answer. The caller sets the timeout.
    ///
    /// # Errors
    /// If there is no complete answer.
    fn add_checkpoint(&self, request: AddCheckpoint) -> BoxFuture<'_, io::Result<(u16, String)>>;
}

/// Why there is no cosignature, each with a sentence for the node's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The witness does not answer, or cannot work now.
    Silent(String),
    /// The witness does not know the log, or is not the one of the node's file.
    Refused(String),
    /// The witness has cosigned a ledger that this one does not continue.
    Conflict(String),
}

impl Failure {
    /// The label `outcome` of the metric.
    pub(super) fn outcome(&self) -> &'static str {
        match self {
            Self::Silent(_) => "silent",
            Self::Refused(_) => "refused",
            Self::Conflict(_) => "conflict",
        }
    }
}

/// An answer with which the log can go on.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// The witness's verified cosignature.
    Cosigned(Signature),
    /// The size that the witness has cosigned last, which is not the request's `old`.
    HasSize(u64),
}

/// Reads the answer of the witness with this key to a request about `signed` with the size `old`.
pub(super) fn read_answer(
    key: &VerifierKey,
    (old, signed): (u64, &SignedCheckpoint),
    (status, body): (u16, &str),
) -> Result<Answer, Failure> {
    let refused = |why: &str| Failure::Refused(format!("{status}: {why}"));
    let forked = || Failure::Conflict(format!("{status}: it has cosigned different events"));
    match status {
        200 => {
            let text = signed.checkpoint.text();
            // A witness may answer with the signatures of several keys.
            let note = SignedCheckpoint::parse(&format!("{text}\n{body}"));
            let mut signatures = note.into_iter().flat_map(|note| note.signatures);
            let signature = signatures.find(|signature| key.has_signed(&text, signature));
            signature
                .map(Answer::Cosigned)
                .ok_or_else(|| refused("the answer has no cosignature by the witness's key"))
        }
        409 => match body.trim_end().parse() {
            // Before version 1.1 of the protocol, this is the answer to another root of the same size.
            Ok(size) if size == old => Err(forked()),
            Ok(size) => Ok(Answer::HasSize(size)),
            Err(_) => Err(refused("the answer is not a tree size")),
        },
        422 => Err(forked()),
        403 => Err(refused("it does not know the log's key")),
        404 => Err(refused("it does not know this log")),
        408 | 429 | 500.. => Err(Failure::Silent(format!("it answers {status}"))),
        _ => Err(refused("unexpected status for a witness")),
    }
}

#[cfg(test)]
mod tests {
    use tallykeep_tlog::{Checkpoint, KeyKind, SecretKey};

    use super::*;

    #[test]
    fn only_a_cosignature_of_this_checkpoint_by_this_key_counts() {
        let checkpoint = Checkpoint { origin: "c/1".to_owned(), size: 7, root: [1; 32] };
        let signed = SignedCheckpoint { checkpoint, signatures: Vec::new() };
        let (text, secret) = (signed.checkpoint.text(), SecretKey::new(&[1; 32]));
        let key = secret.verifier("w".to_owned(), KeyKind::Cosigner);
        let read = |status, body: &str| {
            read_answer(&key, (5, &signed), (status, body)).map_err(|failure| failure.outcome())
        };
        let lines = |signatures: &[&Signature]| {
            let signatures = signatures.iter().map(|&signature| signature.clone()).collect();
            let note = SignedCheckpoint { signatures, ..signed.clone() }.to_text();
            note[text.len() + 1..].to_owned()
        };
        let right = secret.cosign("w".to_owned(), &text, 9);
        let other_key = SecretKey::new(&[2; 32]).cosign("w".to_owned(), &text, 9);
        let other_text = secret.cosign("w".to_owned(), "other\n", 9);
        assert_eq!(read(200, &lines(&[&other_key, &right])), Ok(Answer::Cosigned(right.clone())));
        assert_eq!(read(409, "6\n"), Ok(Answer::HasSize(6)));
        for (status, body, outcome) in [
            (200, lines(&[&other_key, &other_text]).as_str(), "refused"),
            (200, "", "refused"),
            (302, &lines(&[&right]), "refused"),
            (403, "", "refused"),
            (404, "", "refused"),
            (409, "-1\n", "refused"),
            (409, "5\n", "conflict"),
            (422, "", "conflict"),
            (429, "", "silent"),
            (503, "", "silent"),
        ] {
            assert_eq!(read(status, body), Err(outcome), "{status} {body}");
        }
    }
}
