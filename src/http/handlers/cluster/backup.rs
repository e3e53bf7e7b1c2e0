//! `GET /admin/backup`: the state of this node as one file, see [`tallykeep_api_types::cluster::backup`].

use std::io::{self, Write};
use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderValue;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;

use tallykeep_api_types::bounds::BACKUP_PIECE_BYTES;
use tallykeep_api_types::cluster::backup;
use tallykeep_primitives::error::Result;
use tallykeep_raft::Backup;

use crate::base::client_budget::ClientBudget;
use crate::base::error::Problem;
use crate::base::stream::{self, ClientError, Pieces};
use crate::context::api::Api;

/// Makes a backup and starts to stream it. Its disk space is freed when it is sent, or the client has disconnected.
pub(crate) async fn backup(
    State(api): State<Arc<Api>>,
    client_budget: ClientBudget,
) -> Result<Response, Problem> {
    let claim = api.work.backups.claim(client_budget.client, 1)?;
    let cluster = api.cluster.clone();
    let backup = claim.run(|_| async move { cluster.backup().await }).await?;
    let contents = backup.contents();
    let name = format!("attachment; filename=\"tallykeep-{}.tar\"", contents.applied);
    let (bytes, name) = (contents.archive_bytes(), HeaderValue::try_from(name));
    let body = stream::body(move |pieces| {
        let _claim = claim;
        write(&backup, pieces);
    });
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-tar"));
    headers.insert(CONTENT_LENGTH, bytes.into());
    headers.insert(CONTENT_DISPOSITION, name.expect("letters and digits"));
    Ok(response)
}

/// Sends the backup until its end, or until the client disconnects. Blocks.
fn write(backup: &Backup, pieces: Pieces) {
    let mut written = Written { pieces, piece: Vec::new() };
    match backup::write(backup.contents(), |file| backup.open(file), &mut written) {
        Ok(()) => {
            tracing::info!(applied = backup.contents().applied, "a backup was sent");
            // A client that has received all announced bytes may disconnect before this.
            let _ = written.pieces.end();
        }
        // As with an export, a client may disconnect at any time.
        Err(error) if matches!(ClientError::of(&error), Some(ClientError::Disconnected)) => {
            tracing::info!("the client of a backup disconnected");
        }
        Err(error) => tracing::warn!(%error, "a backup was cut off"),
    }
}

/// Sends what is written in pieces of at least [`BACKUP_PIECE_BYTES`], except the last one.
struct Written {
    pieces: Pieces,
    piece: Vec<u8>,
}

impl Write for Written {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.piece.extend_from_slice(bytes);
        if self.piece.len() >= BACKUP_PIECE_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        self.pieces.send(std::mem::take(&mut self.piece))
    }
}
