//! Goes through a node's start without claiming its port or its data directory, so that settings
//! can be checked while the node that uses them is running.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::error::Error;
use crate::node::{Builder, Node};
use crate::runtime::saver;
use crate::runtime::transport::{Transport, UdpTransport};

impl Builder {
    /// Fails as [`Builder::start_with`] would, unless only the port or the lock on the data
    /// directory is in the way. It sends nothing and writes nothing. Not public API.
    #[doc(hidden)]
    pub fn rehearse(
        mut self,
        prepare: impl FnOnce(&Node) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let transport = Unplugged::bind(self.config.bind)?;
        self.open_storage = Some(saver::open_read_only);
        let mut has_passed = false;
        let started = self.transport(Arc::new(transport)).start_with(|node| {
            prepare(node)?;
            has_passed = true;
            // An error ends the start before the node has any threads.
            Err::<(), _>(Error::Stopped)
        });
        if has_passed { Ok(()) } else { started.map(drop) }
    }
}

/// Stands in for the node's socket.
struct Unplugged {
    addr: SocketAddr,
    /// Has the same IP address, but another port.
    socket: UdpTransport,
}

impl Unplugged {
    fn bind(mut addr: SocketAddr) -> Result<Unplugged, Error> {
        // The port may need a privilege.
        if let Err(cause) = UdpTransport::bind(addr)
            && cause.kind() != io::ErrorKind::AddrInUse
        {
            return Err(Error::Bind { addr, cause });
        }
        let mut any_port = addr;
        any_port.set_port(0);
        let socket = UdpTransport::bind(any_port).map_err(|cause| Error::Bind { addr, cause })?;
        if addr.port() == 0 {
            addr = socket.local_addr();
        }
        Ok(Unplugged { addr, socket })
    }
}

impl Transport for Unplugged {
    fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    fn is_on_network(&self) -> bool {
        self.socket.is_on_network()
    }

    fn can_reach(&self, addr: SocketAddr) -> bool {
        self.socket.can_reach(addr)
    }

    fn send(&self, _to: SocketAddr, _datagram: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn receive(&self, _buffer: &mut [u8]) -> io::Result<Option<(usize, SocketAddr)>> {
        Ok(None)
    }

    fn interrupt(&self) {}
}
