//! Sends a task's output to a log server. Each protocol has a pure encoder in its own file. This
//! file has the common parts: connections, and timeouts for servers that are slow or down.

mod fluentd;
mod gelf;
mod journald;
mod message;
mod syslog;

use std::{
    hash::{BuildHasher as _, RandomState},
    io::{self, Write},
    net::{SocketAddr, TcpStream, ToSocketAddrs, UdpSocket},
    os::unix::net::{UnixDatagram, UnixStream},
    time::Duration,
};

use jiff::Timestamp;
use mesh_types::{
    logging::{Address, LogServer, Logging, SyslogFormat, expand},
    spec::Labels,
    task::TaskAssignment,
};

pub use self::message::Writer;
pub(crate) use self::message::{Message, Part};
use crate::context::TaskContext;

/// A server that takes longer to connect or to accept a write counts as down.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
const JOURNAL: &str = "/run/systemd/journal/socket";
/// The local syslog socket.
const SYSLOG: &str = "/dev/log";

/// The facts about a task's program and image that go into log records.
pub(crate) struct Origin<'a> {
    pub(crate) argv: &'a [String],
    pub(crate) env: &'a [String],
    /// The image's id, `sha256:…`. `None` for a host program, which has no image.
    pub(crate) image_id: Option<String>,
    pub(crate) image_labels: Labels,
}

/// Builds a task's identity for log records.
///
/// # Errors
/// When the tag template names an unknown field.
pub(crate) fn writer(
    task: &TaskAssignment,
    context: &TaskContext,
    node: &str,
    origin: Origin<'_>,
    logging: &Logging,
) -> Result<Writer, String> {
    let Origin { argv, env, image_id, image_labels } = origin;
    let id = task.id.container_id();
    let short: String = id.chars().take(12).collect();
    let labels = labels(task, image_labels);
    let variables: Labels = env
        .iter()
        .filter_map(|entry| entry.split_once('='))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    let select = |keys: &[String], available: &Labels| -> Labels {
        let known = available.iter().filter(|(key, _)| keys.contains(key));
        known.map(|(key, value)| (key.clone(), value.clone())).collect()
    };
    let mut attributes = select(&logging.labels, &labels);
    attributes.extend(select(&logging.env, &variables));
    let field = |name: &str| match name {
        "ID" => Some(short.clone()),
        "FullID" => Some(id.clone()),
        "Name" => Some(task.name.clone()),
        "ImageName" => Some(image_name(task).to_owned()),
        "DaemonName" => Some("mesh".to_owned()),
        "Hostname" => Some(context.hostname.clone()),
        _ => None,
    };
    let tag = expand(logging.tag.as_deref().unwrap_or("{{.ID}}"), field)?;
    // As in Docker, json-file lines name the tag only if the user set one.
    if logging.server.is_none() && logging.tag.is_some() {
        attributes.insert("tag".to_owned(), tag.clone());
    }
    if let (Some(LogServer::Gelf { .. }), Some(image_id)) = (&logging.server, image_id) {
        attributes.entry("image_id".to_owned()).or_insert(image_id);
    }
    Ok(Writer {
        tag,
        name: task.name.clone(),
        image: image_name(task).to_owned(),
        command: argv.join(" "),
        node: node.to_owned(),
        created_ms: u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default(),
        attributes,
        id,
    })
}

/// The labels of a task's container.
pub(crate) fn labels(task: &TaskAssignment, image_labels: Labels) -> Labels {
    let mut labels = image_labels;
    labels.extend(task.spec.labels.clone());
    if task.standalone.is_some() {
        return labels;
    }

    // The labels that Swarm gives to its tasks' containers. Users sort their logs by them.
    let swarm_labels = [
        ("com.docker.swarm.node.id", task.node.to_string()),
        ("com.docker.swarm.service.id", task.service.to_string()),
        ("com.docker.swarm.service.name", task.service_name.clone()),
        ("com.docker.swarm.task", String::new()),
        ("com.docker.swarm.task.id", task.id.to_string()),
        ("com.docker.swarm.task.name", task.name.clone()),
    ];
    labels.extend(swarm_labels.map(|(key, value)| (key.to_owned(), value)));
    labels
}

/// A task's image, as the user named it.
pub(crate) fn image_name(task: &TaskAssignment) -> &str {
    let requested = task.standalone.as_ref().and_then(|own| own.image_name.as_deref());
    requested.unwrap_or(&task.spec.image)
}

/// A log server and the current connection to it, if any.
pub(crate) struct Sink {
    server: LogServer,
    writer: Writer,
    connection: Option<Connection>,
    /// The number of messages sent.
    sent: u64,
}

enum Connection {
    Udp(UdpSocket),
    Tcp(TcpStream),
    Unix(UnixStream),
    Datagram(UnixDatagram),
}

impl Sink {
    pub(crate) fn new(server: LogServer, writer: Writer) -> Self {
        Self { server, writer, connection: None, sent: 0 }
    }

    /// The longest delay between retries.
    pub(crate) fn retry(&self) -> Duration {
        match &self.server {
            LogServer::Fluentd { retry, .. } => *retry,
            _ => Duration::from_secs(1),
        }
    }

    /// Sends one message, over a new connection if the last one broke.
    ///
    /// # Errors
    /// When the server does not accept the message. The caller should retry later.
    pub(crate) fn send(&mut self, message: &Message) -> io::Result<()> {
        if self.connection.as_ref().is_none_or(Connection::is_closed) {
            self.connection = Some(self.connect()?);
        }
        let packets = self.packets(message)?;
        let Some(connection) = &mut self.connection else { return Ok(()) };
        let mut sent = packets.iter().try_for_each(|packet| connection.send(packet));
        // Over UDP, `ConnectionRefused` reports an ICMP error for an earlier packet, and the
        // current packet was not sent. So send the message again. Ignore a second failure, since
        // UDP never confirms delivery anyway.
        if let (Err(error), Connection::Udp(_)) = (&sent, &*connection)
            && error.kind() == io::ErrorKind::ConnectionRefused
        {
            sent = packets.iter().try_for_each(|packet| connection.send(packet)).or(Ok(()));
        }
        match sent {
            Ok(()) => self.sent += 1,
            Err(_) => self.connection = None,
        }
        sent
    }

    fn packets(&self, message: &Message) -> io::Result<Vec<Vec<u8>>> {
        Ok(match &self.server {
            LogServer::Journald => vec![journald::entry(&self.writer, self.sent + 1, message)],
            // Skip empty lines: Docker sends none to syslog or GELF servers, and Graylog rejects an
            // empty `short_message`.
            LogServer::Syslog { .. } | LogServer::Gelf { .. } if message.text.is_empty() => {
                Vec::new()
            }
            LogServer::Syslog { facility, format, .. } => {
                vec![syslog::line(&self.writer, *facility, *format, message)]
            }
            LogServer::Gelf { address: Address::Udp(..), compression } => {
                // The server reassembles chunks by this message id alone, so ids must not collide
                // between tasks.
                let number = RandomState::new().hash_one((&self.writer.id, self.sent));
                gelf::datagrams(&gelf::json(&self.writer, message), *compression, number)?
            }
            LogServer::Gelf { .. } => {
                vec![[gelf::json(&self.writer, message), vec![0]].concat()]
            }
            LogServer::Fluentd { exact, .. } => {
                vec![fluentd::event(&self.writer, *exact, message)]
            }
        })
    }

    fn connect(&self) -> io::Result<Connection> {
        match &self.server {
            LogServer::Journald => Connection::datagram(JOURNAL),
            LogServer::Syslog { address: None, .. } => {
                Connection::datagram(SYSLOG).or_else(|_| Connection::stream(SYSLOG))
            }
            LogServer::Syslog { address: Some(address), .. }
            | LogServer::Gelf { address, .. }
            | LogServer::Fluentd { address, .. } => Connection::open(address),
        }
    }
}

impl Connection {
    fn open(address: &Address) -> io::Result<Self> {
        match address {
            Address::Unix(path) => Self::stream(path),
            Address::UnixDatagram(path) => Self::datagram(path),
            Address::Udp(host, port) => connect_any(host, *port, |address| {
                let any: SocketAddr = match address {
                    SocketAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
                    SocketAddr::V6(_) => ([0_u16; 8], 0).into(),
                };
                let socket = UdpSocket::bind(any)?;
                socket.connect(address)?;
                Ok(Self::Udp(socket))
            }),
            Address::Tcp(host, port) => connect_any(host, *port, |address| {
                let stream = TcpStream::connect_timeout(&address, IO_TIMEOUT)?;
                stream.set_write_timeout(Some(IO_TIMEOUT))?;
                Ok(Self::Tcp(stream))
            }),
        }
    }

    fn stream(path: &str) -> io::Result<Self> {
        let stream = UnixStream::connect(path)?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        Ok(Self::Unix(stream))
    }

    fn datagram(path: &str) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        socket.set_write_timeout(Some(IO_TIMEOUT))?;
        Ok(Self::Datagram(socket))
    }

    /// Whether the server closed the connection. The next write would then be lost without an
    /// error.
    fn is_closed(&self) -> bool {
        use nix::sys::socket::{MsgFlags, recv};
        use std::os::fd::AsRawFd;
        let fd = match self {
            Self::Tcp(stream) => stream.as_raw_fd(),
            Self::Unix(stream) => stream.as_raw_fd(),
            Self::Udp(_) | Self::Datagram(_) => return false,
        };
        // Discard anything that the server sends.
        let mut buffer = [0; 512];
        loop {
            match recv(fd, &mut buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(0) => return true,
                Ok(_) => {}
                Err(error) => return error != nix::errno::Errno::EAGAIN,
            }
        }
    }

    fn send(&mut self, packet: &[u8]) -> io::Result<()> {
        match self {
            Self::Udp(socket) => socket.send(packet).map(drop),
            Self::Datagram(socket) => socket.send(packet).map(drop),
            Self::Tcp(stream) => stream.write_all(packet),
            Self::Unix(stream) => stream.write_all(packet),
        }
    }
}

/// Tries the host's addresses in order, and returns the first connection that succeeds.
fn connect_any<T>(
    host: &str,
    port: u16,
    connect: impl Fn(SocketAddr) -> io::Result<T>,
) -> io::Result<T> {
    let mut last = io::Error::other(format!("{host} has no address"));
    for address in (host, port).to_socket_addrs()? {
        match connect(address) {
            Ok(connection) => return Ok(connection),
            Err(error) => last = error,
        }
    }
    Err(last)
}

#[cfg(test)]
mod record_tests;
#[cfg(test)]
mod tests;
