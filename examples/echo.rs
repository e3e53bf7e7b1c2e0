//! The baseline for exports in `tools/compare.sh --scale`. `GET /file` sends a file's bytes unchanged, in chunks as large as
//! those of an export. It shows the cost of sending the bytes alone.
//!
//! `target/release/examples/echo HOST:PORT FILE`

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::serve::ListenerExt;
use tokio::fs::File;
use tokio::net::TcpListener;
use tokio_util::io::ReaderStream;

use tallykeep_http::bounds::EXPORT_CHUNK_BYTES;

async fn file(State(path): State<Arc<PathBuf>>) -> Result<Body, StatusCode> {
    let file = File::open(path.as_path()).await.map_err(|_| StatusCode::NOT_FOUND)?;
    Ok(Body::from_stream(ReaderStream::with_capacity(file, EXPORT_CHUNK_BYTES)))
}

async fn serve(address: &str, path: PathBuf) -> io::Result<()> {
    // As in tallykeep, an answer is sent at once and does not wait for the next one.
    let listener = TcpListener::bind(address).await?.tap_io(|stream| {
        // If the connection is already closed, the next read reports it.
        let _ = stream.set_nodelay(true);
    });
    let routes = Router::new().route("/file", get(file));
    axum::serve(listener, routes.with_state(Arc::new(path))).await
}

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    let (Some(address), Some(path)) = (arguments.next(), arguments.next()) else {
        eprintln!("usage: echo HOST:PORT FILE");
        return ExitCode::from(2);
    };
    // The same runtime as in src/main.rs.
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(serve(&address, path.into()))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("echo: {address}: {error}");
            ExitCode::FAILURE
        }
    }
}
