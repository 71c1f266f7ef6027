//! A mock registry on loopback, for one test. It serves the content that it is given. A test can
//! make it send wrong content, drop connections or hang.

use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex, MutexGuard},
    thread,
};

use mesh_image::Digest;

/// A request that the server received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) method: String,
    /// The path, including the query.
    pub(crate) path: String,
    /// The headers, by lower-case name.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// The offset of the first requested byte.
    fn range_start(&self) -> usize {
        let range = self.header("range").and_then(|range| range.strip_prefix("bytes="));
        range.map_or(0, |range| range.trim_end_matches('-').parse().unwrap())
    }
}

/// A response, with the faults to inject.
#[derive(Debug, Clone, Default)]
pub(crate) struct Response {
    status: u16,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
    /// Send only this many bytes of the body.
    cut_after: Option<usize>,
    /// After sending, keep the connection open until the client gives up.
    hangs: bool,
    /// Send nothing, not even a status line.
    silent: bool,
}

impl Response {
    pub(crate) fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { status, body: body.into(), ..Self::default() }
    }

    /// A response that never arrives, however long the client waits.
    pub(crate) fn silence() -> Self {
        Self { hangs: true, silent: true, ..Self::default() }
    }

    pub(crate) fn with_header(mut self, name: &str, value: impl ToString) -> Self {
        self.headers.push((name.to_owned(), value.to_string()));
        self
    }

    /// Replaces the body.
    pub(crate) fn with_body(self, body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// Closes the connection after `cut_after` bytes of the body.
    pub(crate) fn cut(self, cut_after: usize) -> Self {
        Self { cut_after: Some(cut_after), ..self }
    }

    /// Hangs after `cut_after` bytes of the body.
    pub(crate) fn hang(self, cut_after: usize) -> Self {
        Self { cut_after: Some(cut_after), hangs: true, ..self }
    }
}

impl Response {
    fn send(&self, mut connection: &TcpStream, head_only: bool) -> io::Result<()> {
        let mut head = format!("HTTP/1.1 {} X\r\nconnection: close\r\n", self.status);
        for (name, value) in &self.headers {
            head += &format!("{name}: {value}\r\n");
        }
        head += &format!("content-length: {}\r\n\r\n", self.body.len());
        connection.write_all(head.as_bytes())?;
        let body = &self.body[..self.cut_after.unwrap_or(self.body.len()).min(self.body.len())];
        if head_only { Ok(()) } else { connection.write_all(body) }
    }
}

type Hook = dyn Fn(&Request, Response) -> Option<Response> + Send + Sync;

#[derive(Default)]
struct State {
    /// The manifests and blobs, keyed by digest. A tagged manifest is also stored under its tag.
    content: Mutex<BTreeMap<String, Vec<u8>>>,
    requests: Mutex<Vec<Request>>,
    hook: Mutex<Option<Arc<Hook>>>,
}

/// A mock registry. It keeps serving until the test process ends.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    state: Arc<State>,
}

impl Server {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self { address: listener.local_addr().unwrap(), state: Arc::default() };
        let this = server.clone();
        thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let this = this.clone();
                thread::spawn(move || this.serve(connection));
            }
        });
        server
    }

    /// Serves these bytes by their digest.
    pub(crate) fn add(&self, content: impl Into<Vec<u8>>) -> Digest {
        let content = content.into();
        let digest = Digest::of(&content);
        self.contents().insert(digest.to_string(), content);
        digest
    }

    /// Returns the content with this digest.
    pub(crate) fn content(&self, digest: Digest) -> Vec<u8> {
        self.contents()[&digest.to_string()].clone()
    }

    /// Gives a manifest a tag.
    pub(crate) fn tag(&self, tag: &str, manifest: Digest) {
        let manifest = self.content(manifest);
        self.contents().insert(tag.to_owned(), manifest);
    }

    /// Intercepts all later requests. `hook` receives each request and the registry's normal
    /// response, and returns the response to send. If it returns `None`, the connection is closed.
    pub(crate) fn set_hook(
        &self,
        hook: impl Fn(&Request, Response) -> Option<Response> + Send + Sync + 'static,
    ) {
        *self.state.hook.lock().unwrap() = Some(Arc::new(hook));
    }

    /// Makes the server report every blob as missing, and accept every upload. Like Google's
    /// registry, it insists on `Content-Length`. `hook` may override the response to a POST or PUT.
    pub(crate) fn accept_pushes(
        &self,
        hook: impl Fn(&Request) -> Option<Response> + Send + Sync + 'static,
    ) {
        self.set_hook(move |request, _| {
            Some(match &*request.method {
                "HEAD" => Response::new(404, ""),
                _ if request.header("content-length").is_none() => Response::new(411, ""),
                "POST" => hook(request)
                    .unwrap_or(Response::new(202, "").with_header("location", "/upload")),
                _ => hook(request).unwrap_or(Response::new(201, "")),
            })
        });
    }

    /// All requests received so far.
    pub(crate) fn requests(&self) -> Vec<Request> {
        self.state.requests.lock().unwrap().clone()
    }

    /// How many times a blob was requested.
    pub(crate) fn request_count(&self, blob: Digest) -> usize {
        let path = format!("/blobs/{blob}");
        self.requests().iter().filter(|request| request.path.ends_with(&path)).count()
    }

    fn contents(&self) -> MutexGuard<'_, BTreeMap<String, Vec<u8>>> {
        self.state.content.lock().unwrap()
    }

    /// Serves one request per connection. A connection that starts a TLS handshake is closed.
    fn serve(&self, connection: TcpStream) -> Option<()> {
        let mut reader = BufReader::new(&connection);
        if !reader.fill_buf().ok()?.first()?.is_ascii_uppercase() {
            return None;
        }
        let request = read(&mut reader)?;
        self.state.requests.lock().unwrap().push(request.clone());
        let hook = self.state.hook.lock().unwrap().clone();
        let normal = self.normal_response(&request);
        let response = match hook {
            Some(hook) => hook(&request, normal)?,
            None => normal,
        };
        if !response.silent {
            response.send(&connection, request.method == "HEAD").ok()?;
        }
        if response.hangs {
            // Block until the client gives up.
            let _ = (&connection).read(&mut [0]);
        }
        Some(())
    }

    fn normal_response(&self, request: &Request) -> Response {
        let name = request.path.rsplit('/').next().unwrap();
        let Some(content) = self.contents().get(name).cloned() else {
            return Response::new(
                404,
                r#"{"errors":[{"code":"UNKNOWN","message":"no such thing"}]}"#,
            );
        };
        let digest = Digest::of(&content);
        let from = request.range_start();
        let status = if from > 0 { 206 } else { 200 };
        Response::new(status, &content[from..]).with_header("docker-content-digest", digest)
    }
}

fn read(reader: &mut BufReader<&TcpStream>) -> Option<Request> {
    let mut line = || {
        let mut line = String::new();
        reader.read_line(&mut line).ok()?;
        Some(line.trim_end().to_owned())
    };
    let first = line()?;
    let mut fields = first.split(' ').map(str::to_owned);
    let (method, path) = (fields.next()?, fields.next()?);
    let mut headers = BTreeMap::new();
    loop {
        let line = line()?;
        let Some((name, value)) = line.split_once(':') else { break };
        headers.insert(name.to_lowercase(), value.trim().to_owned());
    }
    let length = headers.get("content-length").map_or(0, |length| length.parse().unwrap());
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    Some(Request { method, path, headers, body: String::from_utf8_lossy(&body).into_owned() })
}
