//! Essential tasks: if one of them ends or panics, the node stops, with a message that names the task.
//!
//! In tokio a panic only ends its own task. Without this supervision, a node that has lost its proposal pipeline would
//! stay leader and ready, but reject every write.

use std::future::Future;
use std::sync::Arc;
use std::thread;

use tokio::sync::SetOnce;
use tokio::task::JoinSet;

/// Supervises the tasks that a node cannot run without, and records which one exited first. Clones share the record.
#[derive(Clone, Debug, Default)]
pub struct TaskMonitor {
    ended: Arc<SetOnce<String>>,
}

impl TaskMonitor {
    /// Creates an empty set of supervised tasks.
    pub fn new_task_set(&self) -> Tasks {
        Tasks { essential: self.clone(), running: JoinSet::new() }
    }

    /// Wraps `task` so that a panic in it stops the node. The task may finish normally.
    pub fn watch_for_panic<F: Future>(
        &self,
        name: &'static str,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        self.supervise(name, true, task)
    }

    /// Waits until an essential task exits or panics, and returns a message that names the task.
    pub async fn wait_for_exit(&self) -> String {
        self.ended.wait().await.clone()
    }

    fn supervise<F: Future>(
        &self,
        name: &'static str,
        may_end: bool,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let end = ExitGuard { essential: self.clone(), name, may_end };
        async move {
            let _end = end;
            task.await
        }
    }
}

/// A set of tasks that the node cannot run without. Dropping the set aborts them.
#[derive(Debug)]
pub struct Tasks {
    essential: TaskMonitor,
    running: JoinSet<()>,
}

impl Tasks {
    /// Spawns `task`. If it exits, the node stops with a message that contains `name`.
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.running.spawn(self.essential.supervise(name, false, task));
    }

    /// Waits until all tasks have ended by themselves.
    pub async fn join_all(&mut self) {
        while self.running.join_next().await.is_some() {}
    }

    /// Aborts all tasks, and waits until they have ended.
    pub async fn shutdown(&mut self) {
        self.running.shutdown().await;
    }
}

/// A guard that a task owns. Dropping it reports the task's exit to the monitor.
struct ExitGuard {
    essential: TaskMonitor,
    name: &'static str,
    may_end: bool,
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        let how = match (thread::panicking(), self.may_end) {
            (true, _) => "panicked",
            (false, false) => "ended",
            (false, true) => return,
        };
        // Only the first exit is recorded, because it is the cause of any others.
        let _ = self.essential.ended.set(format!("its task \"{}\" has {how}", self.name));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_monitor_reports_the_first_task_to_exit_and_the_cause() {
        let essential = TaskMonitor::default();
        let mut tasks = essential.new_task_set();
        tasks.spawn("endless", std::future::pending());
        assert!(essential.wait_for_exit().now_or_never().is_none());
        tasks.spawn("broken", async { panic!("expected panic") });
        assert_eq!(essential.wait_for_exit().await, "its task \"broken\" has panicked");
        tasks.shutdown().await;
        assert_eq!(essential.wait_for_exit().await, "its task \"broken\" has panicked");

        let essential = TaskMonitor::default();
        essential.new_task_set().spawn("brief", async {});
        assert_eq!(essential.wait_for_exit().await, "its task \"brief\" has ended");
    }

    #[tokio::test]
    async fn the_monitor_ignores_the_exit_of_an_optional_task_unless_it_panics() {
        let essential = TaskMonitor::default();
        essential.watch_for_panic("link", async {}).await;
        assert!(essential.wait_for_exit().now_or_never().is_none());
        let broken = essential.watch_for_panic("link", async { panic!("expected panic") });
        assert!(tokio::spawn(broken).await.is_err());
        assert_eq!(essential.wait_for_exit().await, "its task \"link\" has panicked");
    }
}
