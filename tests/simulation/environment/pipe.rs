//! A simulated connection consists of one [`Pipe`] for each direction and one [`Socket`] at each end.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

use crate::environment::lifecycle::Lifecycle;
use crate::environment::network::{Network, Packets, PipeId};
use crate::environment::world::lock;

/// Bytes that may be in transit before the writer has to wait.
const BYTES_MAX: usize = 256 * 1024;

/// An ordered byte stream from one node to another.
pub struct Pipe {
    pub from: u64,
    pub to: u64,
    /// Whether the machine at either end has lost power.
    pub is_silent: bool,
    packets: Packets,
    bytes: usize,
    /// Arrival time of the last packet. No packet may overtake another.
    last_at: Option<Instant>,
    /// Whether the sender has closed its end.
    is_writer_closed: bool,
    /// Whether the receiver has closed its end.
    is_reader_closed: bool,
    is_broken: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// Number of sockets that still use this pipe.
    ends: u8,
}

impl Pipe {
    pub fn new(from: u64, to: u64) -> Self {
        Self {
            from,
            to,
            is_silent: false,
            packets: VecDeque::new(),
            bytes: 0,
            last_at: None,
            is_writer_closed: false,
            is_reader_closed: false,
            is_broken: false,
            reader: None,
            writer: None,
            ends: 2,
        }
    }

    /// Returns the node that opened this pipe's connection and the node that accepted it.
    pub fn endpoints(&self, (_, is_reverse): PipeId) -> (u64, u64) {
        if is_reverse { (self.to, self.from) } else { (self.from, self.to) }
    }

    /// The size of the packet that arrives next.
    pub fn next_bytes(&self) -> usize {
        self.packets.front().map_or(0, |(_, packet)| packet.len())
    }

    pub fn wake(&mut self) {
        self.reader.take().into_iter().chain(self.writer.take()).for_each(Waker::wake);
    }

    /// Breaks the pipe, and discards the data in transit.
    pub fn reset(&mut self) {
        self.is_broken = true;
        self.packets.clear();
        self.wake();
    }

    /// Closes `node`'s end of the pipe. `silently` simulates a power cut instead: the pipe stays open, but discards new
    /// data.
    pub fn end_at(&mut self, node: u64, silently: bool) {
        if silently {
            self.is_silent = true;
        } else if self.from == node {
            self.is_writer_closed = true;
        } else {
            self.is_reader_closed = true;
        }
        self.wake();
    }
}

/// One end of a connection.
pub struct Socket {
    network: Network,
    reads: PipeId,
    writes: PipeId,
    /// A timer that fires when the next packet arrives.
    arrival: Option<Pin<Box<Sleep>>>,
    /// The lifecycle of the process that owns this socket.
    lifecycle: Option<Arc<Lifecycle>>,
}

impl Socket {
    pub fn new(network: Network, reads: PipeId, writes: PipeId) -> Self {
        Self { network, reads, writes, arrival: None, lifecycle: None }
    }

    /// Assigns this socket to the process that `lifecycle` belongs to.
    pub fn with_owner(mut self, lifecycle: Arc<Lifecycle>) -> Self {
        self.lifecycle = Some(lifecycle);
        self
    }

    fn check(&self) -> io::Result<()> {
        self.lifecycle.as_ref().map_or(Ok(()), |lifecycle| lifecycle.check())
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check()?;
        let Self { network, reads, arrival: timer, .. } = self.get_mut();
        loop {
            let mut state = lock(&network.state);
            let state = &mut *state;
            let is_blocked = state.is_blocked(*reads);
            let Some(pipe) = state.pipes.get_mut(reads) else { return Poll::Ready(Ok(())) };
            if pipe.is_broken {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            pipe.reader = Some(context.waker().clone());
            if is_blocked {
                return Poll::Pending;
            }
            let Some((at, packet)) = pipe.packets.front_mut() else {
                let is_eof = pipe.is_writer_closed && !pipe.is_silent;
                return if is_eof { Poll::Ready(Ok(())) } else { Poll::Pending };
            };
            if *at <= Instant::now() {
                let bytes = packet.len().min(into.remaining());
                into.put_slice(&packet[..bytes]);
                network.world.record_event(format_args!("{}>{} {bytes}", pipe.from, pipe.to));
                pipe.bytes -= bytes;
                packet.drain(..bytes);
                if packet.is_empty() {
                    pipe.packets.pop_front();
                }
                pipe.writer.take().into_iter().for_each(Waker::wake);
                return Poll::Ready(Ok(()));
            }
            let mut arrival = Box::pin(sleep_until(*at));
            if arrival.as_mut().poll(context).is_pending() {
                *timer = Some(arrival);
                return Poll::Pending;
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        let mut state = lock(&self.network.state);
        let state = &mut *state;
        let broken_pipe = || Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        let Some(pipe) = state.pipes.get(&self.writes) else { return broken_pipe() };
        let (from, to) = (pipe.from, pipe.to);
        let delay = state.delay(from, to);
        let back_is_cut = state.cut.contains(&(to, from));
        let Some(pipe) = state.pipes.get_mut(&self.writes) else { return broken_pipe() };
        if pipe.is_broken || (pipe.is_reader_closed && !pipe.is_silent && !back_is_cut) {
            return broken_pipe();
        }
        if pipe.bytes >= BYTES_MAX {
            pipe.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let (length, queued) = state.enqueue(from, to, bytes.len());
        let bytes = &bytes[..length];
        let pipe = state.pipes.get_mut(&self.writes).expect("it was found above");
        pipe.bytes += bytes.len();
        if !pipe.is_silent {
            let at = pipe.last_at.into_iter().fold(Instant::now() + queued + delay, Instant::max);
            pipe.last_at = Some(at);
            pipe.packets.push_back((at, bytes.to_vec()));
            pipe.reader.take().into_iter().for_each(Waker::wake);
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.check())
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(pipe) = lock(&self.network.state).pipes.get_mut(&self.writes) {
            pipe.is_writer_closed = true;
            pipe.wake();
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let mut state = lock(&self.network.state);
        for (id, is_writer) in [(self.writes, true), (self.reads, false)] {
            let Some(pipe) = state.pipes.get_mut(&id) else { continue };
            if is_writer {
                pipe.is_writer_closed = true;
            } else {
                pipe.is_reader_closed = true;
            }
            pipe.wake();
            pipe.ends -= 1;
            if pipe.ends == 0 {
                state.pipes.remove(&id);
            }
        }
    }
}
