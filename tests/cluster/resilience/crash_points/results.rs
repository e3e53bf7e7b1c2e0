//! Runs crash points and collects their outcomes.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use tokio::task::{JoinError, spawn_local};

use super::point::{Loss, Point};
use super::subject::Subject;

/// The queue of untested crash points, and the outcomes of the tested ones.
pub struct Results {
    remaining: RefCell<VecDeque<Point>>,
    tried: RefCell<Vec<(Point, bool)>>,
    failures: RefCell<Vec<String>>,
}

impl Results {
    /// Queues the crash points. Several clusters can take points from the queue in parallel.
    pub fn new(points: Vec<Point>) -> Rc<Self> {
        let remaining = RefCell::new(points.into());
        Rc::new(Self { remaining, tried: RefCell::default(), failures: RefCell::default() })
    }

    /// Tests the queued crash points on `subject`, one at a time. Returns `subject` when the queue
    /// is empty, or `None` as soon as a test fails.
    pub async fn check_points<S: Subject + 'static>(self: Rc<Self>, mut subject: S) -> Option<S> {
        while let Some(point) = self.next() {
            let tried = point.clone();
            let checked = spawn_local(async move {
                let was_reached = subject.check(&tried).await;
                (subject, was_reached)
            });
            match checked.await {
                Ok((returned, was_reached)) => {
                    subject = returned;
                    self.record_success(point, was_reached);
                }
                // No cleanup is needed: the panic dropped the cluster, which killed its nodes and
                // printed their logs.
                Err(error) => {
                    self.record_failure(&point, error);
                    return None;
                }
            }
        }
        Some(subject)
    }

    fn next(&self) -> Option<Point> {
        self.remaining.borrow_mut().pop_front()
    }

    fn record_success(&self, point: Point, was_reached: bool) {
        println!("{point}{}", if was_reached { "" } else { " (not reached)" });
        self.tried.borrow_mut().push((point, was_reached));
    }

    fn record_failure(&self, point: &Point, error: JoinError) {
        let message = match error.try_into_panic().map(|panic| panic.downcast::<String>()) {
            Ok(Ok(message)) => *message,
            _ => "see above".to_owned(),
        };
        let failure = format!("CRASH_POINT=\"{point}\": {message}");
        eprintln!("{failure}");
        self.failures.borrow_mut().push(failure);
    }

    /// Asserts that all points were tested and passed, and that the node actually crashed at enough of them.
    pub fn assert_passed(&self) {
        let failures = self.failures.borrow();
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        assert!(self.next().is_none(), "some points were not tested");
        let tried = self.tried.borrow();
        let mut kinds = BTreeMap::<&str, [usize; 2]>::new();
        for (point, _) in tried.iter().filter(|(_, was_reached)| *was_reached) {
            kinds.entry(&point.kind).or_default()[usize::from(point.loss != Loss::Killed)] += 1;
        }
        println!("killed power-failure step");
        for (kind, [killed, power_failures]) in &kinds {
            println!("{killed:6} {power_failures:13} {kind}");
        }
        let reached: usize = kinds.values().flatten().sum();
        println!("{} points, {reached} reached, of {} kinds", tried.len(), kinds.len());
        // Disk operations vary with timing, so some crash points are never reached. Require two
        // thirds to be reached. With fewer than 30 points, that would be flaky, so require only
        // one.
        let reached_min = if tried.len() < 30 { 1 } else { tried.len() * 2 / 3 };
        assert!(reached >= reached_min, "too few points were reached");
    }
}
