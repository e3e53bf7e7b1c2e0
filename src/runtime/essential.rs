//! Essential tasks: if one of them ends or panics, the node stops, with a message that names the task.
//!
//! In tokio a panic only ends its own task. Otherwise a node without its proposal pipeline would stay leader and ready,
//! and refuse every change.

use std::future::Future;
use std::sync::Arc;
use std::thread;

use tokio::sync::watch;
use tokio::task::JoinSet;

/// Which of a node's essential tasks ended first. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Essential {
    ended: Arc<watch::Sender<Option<String>>>,
}

impl Essential {
    /// An empty set of tasks that are essential to this node.
    pub fn tasks(&self) -> Tasks {
        Tasks { essential: self.clone(), running: JoinSet::new() }
    }

    /// Watches `task`, which may end, but must not panic.
    pub fn unless_panicked<F: Future>(
        &self,
        name: &'static str,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        self.watched(name, true, task)
    }

    /// Returns once an essential task has ended or panicked, with a message that names it.
    pub async fn ended(&self) -> String {
        let mut ended = self.ended.subscribe();
        let reason = ended.wait_for(Option::is_some).await.map(|reason| reason.clone());
        reason.ok().flatten().expect("the sender is alive, and the reason is set")
    }

    fn watched<F: Future>(
        &self,
        name: &'static str,
        may_end: bool,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let end = End { essential: self.clone(), name, may_end };
        async move {
            let _end = end;
            task.await
        }
    }
}

/// A set of essential tasks. They are aborted when this is dropped.
#[derive(Debug)]
pub struct Tasks {
    essential: Essential,
    running: JoinSet<()>,
}

impl Tasks {
    /// Starts `task`. The node's last message has its `name` if it ends.
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.running.spawn(self.essential.watched(name, false, task));
    }

    /// Waits until all tasks have ended by themselves.
    pub async fn finished(&mut self) {
        while self.running.join_next().await.is_some() {}
    }

    /// Aborts all tasks, and waits until they have ended.
    pub async fn shutdown(&mut self) {
        self.running.shutdown().await;
    }
}

/// Reports the end of a task when it is dropped with it.
struct End {
    essential: Essential,
    name: &'static str,
    may_end: bool,
}

impl Drop for End {
    fn drop(&mut self) {
        let how = match (thread::panicking(), self.may_end) {
            (true, _) => "panicked",
            (false, false) => "ended",
            (false, true) => return,
        };
        // The first one is the cause of any others.
        self.essential.ended.send_if_modified(|reason| {
            let is_first = reason.is_none();
            reason.get_or_insert_with(|| format!("its task \"{}\" has {how}", self.name));
            is_first
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_first_task_that_ends_is_named_with_how_it_ended() {
        let essential = Essential::default();
        let mut tasks = essential.tasks();
        tasks.spawn("endless", std::future::pending());
        assert!(essential.ended().now_or_never().is_none());
        tasks.spawn("broken", async { panic!("a panic that is expected") });
        assert_eq!(essential.ended().await, "its task \"broken\" has panicked");
        tasks.shutdown().await;
        assert_eq!(essential.ended().await, "its task \"broken\" has panicked");

        let essential = Essential::default();
        essential.tasks().spawn("brief", async {});
        assert_eq!(essential.ended().await, "its task \"brief\" has ended");
    }

    #[tokio::test]
    async fn a_task_that_is_not_needed_any_more_may_end_but_not_panic() {
        let essential = Essential::default();
        essential.unless_panicked("link", async {}).await;
        assert!(essential.ended().now_or_never().is_none());
        let broken =
            essential.unless_panicked("link", async { panic!("a panic that is expected") });
        assert!(tokio::spawn(broken).await.is_err());
        assert_eq!(essential.ended().await, "its task \"link\" has panicked");
    }
}
