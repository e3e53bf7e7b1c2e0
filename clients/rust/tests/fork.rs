//! Tests the client after a fork. This is a separate binary, because forking is unsafe while other tests run threads.

#![cfg(unix)]
#![allow(unsafe_code, reason = "fork has no safe interface")]

use std::net::TcpListener;

use tallykeep_client::{Check, Client, ErrorKind, Limit};

const LIMIT: Limit = Limit::new(1, 1);

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn client_inherited_by_a_forked_child_returns_an_error() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let client = Client::new([&endpoint]).unwrap();
    let kind = |client: &Client| {
        let decided = runtime().block_on(client.check(Check::new("a", None).limits(LIMIT)));
        decided.map(|decision| decision.counted).map_err(|error| error.kind())
    };
    assert_eq!(kind(&client), Ok(false));

    // SAFETY: the child uses nothing that another thread may have locked, and terminates with `_exit`.
    let child = unsafe { libc::fork() };
    if child == 0 {
        let is_rejected = kind(&client) == Err(ErrorKind::Argument);
        let new_client = Client::new([&endpoint]).unwrap();
        let works = kind(&new_client) == Ok(false);
        // SAFETY: `_exit` has no preconditions. It skips the exit handlers, which belong to the parent.
        unsafe { libc::_exit(i32::from(!(is_rejected && works))) }
    }
    assert!(child > 0);
    let mut status = 0;
    // SAFETY: `child` is a child of this process, and `status` is valid for writes.
    assert_eq!(unsafe { libc::waitpid(child, &mut status, 0) }, child);
    assert_eq!(status, 0, "in the child, the inherited client must fail and a new one must work");
    assert_eq!(kind(&client), Ok(false));
}
