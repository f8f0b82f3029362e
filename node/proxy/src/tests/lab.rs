//! A node with three pods on a bridge, and another machine. All have IPv4 and IPv6 addresses.
//!
//! ```text
//! outside 192.0.2.9 --- 192.0.2.1 node 10.42.0.1 --- pods a, b, c: 10.42.0.2, .3, .4
//! ```

use daemon::Supervisor;
use node_sockets::{any_address_for, spawn};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};

const HOSTS: [&str; 5] = ["node", "outside", "a", "b", "c"];
/// Time for a response that is expected, and for one that is not.
pub(super) const PATIENT: Duration = Duration::from_secs(60);
pub(super) const BRIEF: Duration = Duration::from_millis(200);
const REQUEST: &[u8] = b"GET / HTTP/1.0\r\n\r\n";

const SETUP: &str = "
for host in node outside a b c; do
    ip netns add $0-$host
    nsenter --net=/run/netns/$0-$host sh -ec 'ip link set lo up; cd /proc/sys/net
        echo 0 >ipv6/conf/default/accept_dad; echo 1 >ipv4/ip_forward; echo 1 >ipv6/conf/all/forwarding'
done
addresses() { ip -n $0-$1 address add $3.$5/24 dev $2; ip -n $0-$1 address add $4::$5/64 dev $2 nodad; }
connect() {
    ip -n $0-node link add name to-$1 up type veth peer name eth0 netns $0-$1
    ip -n $0-$1 link set eth0 up
    addresses $1 eth0 $2 $3 $4
    ip -n $0-$1 route add default via $2.1
    ip -n $0-$1 route add default via $3::1
}
ip -n $0-node link add name raftsman0 address 02:00:00:00:00:01 up type bridge mcast_snooping 0
addresses node raftsman0 10.42.0 fd42 1
connect outside 192.0.2 2001:db8 9
addresses node to-outside 192.0.2 2001:db8 1
number=2
for pod in a b c; do
    connect $pod 10.42.0 fd42 $number
    ip -n $0-node link set to-$pod master raftsman0
    ip -n $0-node link set to-$pod type bridge_slave hairpin on
    number=$((number + 1))
done";

pub(super) struct Lab {
    prefix: String,
    /// Its threads are in the namespace of the node.
    runtime: Runtime,
    pub(super) supervisor: Supervisor,
}

impl Lab {
    /// Every host serves the ports 8080 and 8081. Returns `None` if these tests are skipped.
    pub(super) fn new(name: &str) -> Option<Self> {
        if std::env::var_os("RAFTSMAN_E2E_NO_CONTAINERS").is_some() {
            return None;
        }
        let prefix = format!("raftsman-{name}-{}", std::process::id());
        shell(SETUP, &prefix);
        let build = || Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let lab = Self { runtime: inside(&format!("{prefix}-node"), build), prefix, supervisor: Supervisor::new() };
        lab.block_on(crate::host::prepare()).unwrap();
        for host in HOSTS {
            lab.serve(host, "[::]:8080");
            lab.serve(host, "[::]:8081");
        }
        Some(lab)
    }

    /// Responds over TCP and UDP with the name of the host and the address of the client.
    pub(super) fn serve(&self, host: &'static str, address: &str) {
        let (tcp, udp) = self.on(host, || (TcpListener::bind(address).unwrap(), UdpSocket::bind(address).unwrap()));
        tcp.set_nonblocking(true).and(udp.set_nonblocking(true)).unwrap();
        let response = move |client: SocketAddr| format!("{host} {}", client.ip().to_canonical());
        let _context = self.runtime.enter();
        spawn(&self.supervisor, "tcp", async move {
            let tcp = tokio::net::TcpListener::from_std(tcp).unwrap();
            while let Ok((mut stream, client)) = tcp.accept().await {
                let _ = stream.read_exact(&mut [0; REQUEST.len()]).await;
                let _ = stream.write_all(response(client).as_bytes()).await;
            }
        });
        spawn(&self.supervisor, "udp", async move {
            let udp = tokio::net::UdpSocket::from_std(udp).unwrap();
            while let Ok((_, client)) = udp.recv_from(&mut [0; 1]).await {
                let _ = udp.send_to(response(client).as_bytes(), client).await;
            }
        });
    }

    /// Runs a future on the node.
    pub(super) fn block_on<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
        self.on("node", || self.runtime.block_on(future))
    }

    /// Runs a script on the node.
    pub(super) fn shell(&self, script: &str) -> String {
        self.shell_on("node", script)
    }

    pub(super) fn shell_on(&self, host: &str, script: &str) -> String {
        self.on(host, || shell(script, "sh"))
    }

    /// The response to a TCP connection. Waits until the port is open.
    #[track_caller]
    pub(super) fn get(&self, from: &str, to: &str) -> String {
        until(|| self.try_get(from, to, PATIENT))
    }

    #[track_caller]
    pub(super) fn assert_rejected(&self, from: &str, to: &str) {
        use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset};
        let kind = self.try_get(from, to, PATIENT).unwrap_err().kind();
        assert!([ConnectionRefused, ConnectionReset, BrokenPipe].contains(&kind), "{from} to {to}: {kind}");
    }

    #[track_caller]
    pub(super) fn assert_blocked(&self, from: &str, to: &str) {
        assert_eq!(self.try_get(from, to, BRIEF).ok(), None, "{from} to {to}");
    }

    /// Returns a function that sends a datagram, always from the same port, and returns the response.
    pub(super) fn flow(&self, from: &str, to: &str) -> impl Fn() -> io::Result<String> + use<> {
        let socket = self.on(from, || UdpSocket::bind(any_address_for(to.parse().unwrap())).unwrap());
        socket.connect(to).and(socket.set_read_timeout(Some(BRIEF))).unwrap();
        move || {
            socket.send(b"?")?;
            let mut buffer = [0; 64];
            socket.recv(&mut buffer).map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned())
        }
    }

    /// The names of the hosts that respond to a datagram for a broadcast or multicast address.
    pub(super) fn responders(&self, from: &str, source: &str, to: &str) -> Vec<String> {
        let socket = self.on(from, || UdpSocket::bind((source, 0)).unwrap());
        socket.set_broadcast(true).and(socket.set_read_timeout(Some(BRIEF))).unwrap();
        socket.send_to(b"?", to).unwrap();
        let mut buffer = [0; 64];
        let next = || {
            let length = socket.recv(&mut buffer).ok()?;
            String::from_utf8_lossy(&buffer[..length]).split(' ').next().map(str::to_owned)
        };
        std::iter::from_fn(next).collect()
    }

    /// Opens a connection for a later [`request`]. Its host serves no other one until then.
    pub(super) fn connect(&self, from: &str, to: &str) -> TcpStream {
        self.try_connect(from, to, PATIENT).unwrap()
    }

    pub(super) fn try_get(&self, from: &str, to: &str, limit: Duration) -> io::Result<String> {
        request(self.try_connect(from, to, limit)?)
    }

    fn try_connect(&self, from: &str, to: &str, limit: Duration) -> io::Result<TcpStream> {
        let stream = self.on(from, || TcpStream::connect_timeout(&to.parse().unwrap(), limit))?;
        stream.set_read_timeout(Some(limit))?;
        Ok(stream)
    }

    pub(super) fn on<T: Send>(&self, host: &str, work: impl FnOnce() -> T + Send) -> T {
        inside(&format!("{}-{host}", self.prefix), work)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for host in HOSTS {
            let _ = Command::new("ip").args(["netns", "delete", &format!("{}-{host}", self.prefix)]).status();
        }
    }
}

pub(super) fn request(mut stream: TcpStream) -> io::Result<String> {
    stream.write_all(REQUEST)?;
    let mut response = String::new();
    match stream.read_to_string(&mut response)? {
        0 => Err(io::ErrorKind::ConnectionReset.into()),
        _ => Ok(response),
    }
}

#[track_caller]
pub(super) fn until<T, E: std::fmt::Debug>(attempt: impl Fn() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed() < PATIENT, "{error:?}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn inside<T: Send>(namespace: &str, work: impl FnOnce() -> T + Send) -> T {
    let namespace = File::open(format!("/run/netns/{namespace}")).unwrap();
    let moved = || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        work()
    };
    std::thread::scope(|scope| scope.spawn(moved).join().unwrap())
}

fn shell(script: &str, name: &str) -> String {
    let output = Command::new("sh").args(["-ec", script, name]).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
