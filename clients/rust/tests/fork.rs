//! Tests a process that forks. This is a separate program, in which no other test has threads.

#![cfg(unix)]
#![allow(unsafe_code, reason = "there is no fork without")]

use std::net::TcpListener;

use tallykeep_client::{Check, Client, ErrorKind, Limit};

const LIMIT: Limit = Limit::new(1, 1);

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn the_child_of_a_fork_gets_an_error_and_not_the_responses_of_its_parent() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let client = Client::new([&endpoint]).unwrap();
    let kind = |client: &Client| {
        let decided = runtime().block_on(client.check(Check::new("a", None).limits(LIMIT)));
        decided.map(|decision| decision.counted).map_err(|error| error.kind())
    };
    assert_eq!(kind(&client), Ok(false));

    // SAFETY: the child uses nothing that another thread may have locked, and leaves by `_exit`.
    let child = unsafe { libc::fork() };
    if child == 0 {
        let is_refused = kind(&client) == Err(ErrorKind::Argument);
        let of_child = Client::new([&endpoint]).unwrap();
        let works = kind(&of_child) == Ok(false);
        // SAFETY: nothing of the parent's is to be cleaned up here.
        unsafe { libc::_exit(i32::from(!(is_refused && works))) }
    }
    assert!(child > 0);
    let mut status = 0;
    // SAFETY: `child` is a child of this process, and `status` is there to be written to.
    assert_eq!(unsafe { libc::waitpid(child, &mut status, 0) }, child);
    assert_eq!(status, 0, "the child found something else");
    assert_eq!(kind(&client), Ok(false));
}
