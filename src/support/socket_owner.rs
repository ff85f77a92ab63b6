//! Finds the user behind a connection from this host.

use std::net::SocketAddr;

/// The two ends of a TCP connection within this host's network.
#[derive(Debug, Clone, Copy)]
pub struct LocalConnection {
    pub client: SocketAddr,
    pub server: SocketAddr,
}

impl LocalConnection {
    /// Whether the client's socket belongs to this process's user or to root. It blocks.
    #[must_use]
    pub fn is_of_own_user_or_root(&self) -> bool {
        // The kernel's list is no snapshot, and may skip a socket while its neighbours change.
        let owner = self.owner().or_else(|| self.owner());
        owner.is_some_and(|it| it == 0 || it == rustix::process::geteuid().as_raw())
    }

    fn owner(&self) -> Option<u32> {
        let plain = |it: SocketAddr| (it.ip().to_canonical(), it.port());
        let tables = [procfs::net::tcp, procfs::net::tcp6].into_iter();
        let mut sockets = tables.flat_map(|read| read().unwrap_or_default());
        let socket = sockets.find(|it| {
            // A socket that its process has closed has no inode, and is listed as root's.
            it.inode != 0
                && plain(it.local_address) == plain(self.client)
                && plain(it.remote_address) == plain(self.server)
        });
        socket.map(|it| it.uid)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_client_counts_until_it_has_closed_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        let connection = LocalConnection { client, server };
        assert!(connection.is_of_own_user_or_root());
        drop(stream);
        assert!(!connection.is_of_own_user_or_root());
    }
}
