//! A connection between two machines of a simulated world. It breaks when one of them crashes or
//! the network between them is partitioned.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use corering_engine::runtime::chunks::{CHUNK_LEN_MAX, ChunkStream};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, LocalFuture};
use corering_simulator::World;

/// Maximum number of chunks in flight.
const INFLIGHT_MAX: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_micros(100);

#[derive(Default)]
struct Shared {
    to: [VecDeque<Vec<u8>>; 2],
    is_closed: bool,
}

/// One end of the connection.
pub struct Connection {
    world: World,
    nodes: [NodeId; 2],
    side: usize,
    shared: Rc<RefCell<Shared>>,
    executor: Rc<dyn Executor>,
}

/// Returns both ends, each with an executor on its own machine.
pub fn connect(world: &World, nodes: [NodeId; 2]) -> [Connection; 2] {
    let shared = Rc::default();
    [0, 1].map(|side| Connection {
        world: world.clone(),
        nodes,
        side,
        shared: Rc::clone(&shared),
        executor: world.machine(nodes[side]).executor("line"),
    })
}

impl Connection {
    fn check(&self) -> io::Result<()> {
        let [one, other] = self.nodes;
        for (from, to) in [(one, other), (other, one)] {
            self.world.set_link(from, to, |link| self.shared.borrow_mut().is_closed |= link.is_partitioned);
        }
        if self.shared.borrow().is_closed { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) }
    }
}

impl ChunkStream for Connection {
    fn send(&mut self, chunk: Vec<u8>) -> LocalFuture<'_, io::Result<()>> {
        assert!((1..=CHUNK_LEN_MAX).contains(&chunk.len()), "a chunk of {} bytes", chunk.len());
        Box::pin(async move {
            while self.shared.borrow().to[1 - self.side].len() >= INFLIGHT_MAX {
                self.check()?;
                self.executor.sleep(POLL_INTERVAL).await;
            }
            self.check()?;
            self.shared.borrow_mut().to[1 - self.side].push_back(chunk);
            Ok(())
        })
    }

    fn receive(&mut self) -> LocalFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            loop {
                if let Some(chunk) = self.shared.borrow_mut().to[self.side].pop_front() {
                    return Ok(chunk);
                }
                self.check()?;
                self.executor.sleep(POLL_INTERVAL).await;
            }
        })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.borrow_mut().is_closed = true;
    }
}
