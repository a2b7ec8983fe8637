//! Ports for servers that cannot say which port they got, and ports on which nobody listens.

use std::{
    net::{Ipv4Addr, TcpStream, UdpSocket},
    ops::Range,
    sync::{Mutex, PoisonError},
};

/// Below those that the kernel gives to listeners on port 0 and to connections, so none of them
/// takes a port before its server does.
const PORTS: Range<u16> = 12_000..20_000;

/// A TCP port of 127.0.0.1 that no other test gets while this process lives.
///
/// # Panics
/// All are taken.
pub fn free_port() -> u16 {
    // A UDP socket on the same number reserves it, also against other test processes.
    static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let reserve = |port: u16| {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
        // A listener to probe with would live on in a process that another thread is starting.
        let is_free = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err();
        is_free.then_some((port, socket))
    };
    let (port, socket) = PORTS.into_iter().find_map(reserve).expect("a free port");
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    reserved.push(socket);
    port
}
