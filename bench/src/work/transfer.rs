//! Downloads and uploads of a given size, each timed from the connection's start to its end.

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpStream},
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{CHUNK, Stopwatch, drain, use_cubic};

/// The request for an upload. Any other number asks for a download of that many bytes.
const UPLOAD: u64 = u64::MAX;

/// Sends a download, or answers an upload with its length.
pub(super) fn serve(mut stream: TcpStream) -> Result<()> {
    let request = read_number(&stream)?;
    if request != UPLOAD {
        return send(&stream, request);
    }

    let received = drain(&stream);
    Ok(stream.write_all(&received.to_be_bytes())?)
}

pub(super) fn download(from: SocketAddr, bytes: u64) -> Result<Value> {
    let stopwatch = Stopwatch::start()?;
    let stream = connect(from, bytes)?;

    let received = drain(&stream);
    ensure!(received == bytes, "the download ended after {received} of {bytes} bytes");
    figures(&stopwatch, bytes)
}

pub(super) fn upload(to: SocketAddr, bytes: u64) -> Result<Value> {
    let stopwatch = Stopwatch::start()?;
    let stream = connect(to, UPLOAD)?;
    send(&stream, bytes)?;
    stream.shutdown(Shutdown::Write)?;

    let received = read_number(&stream)?;
    ensure!(received == bytes, "the upload ended after {received} of {bytes} bytes");
    figures(&stopwatch, bytes)
}

fn connect(to: SocketAddr, request: u64) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(to).with_context(|| format!("connecting to {to}"))?;
    stream.write_all(&request.to_be_bytes())?;
    Ok(stream)
}

fn read_number(mut stream: &TcpStream) -> Result<u64> {
    let mut number = [0; 8];
    stream.read_exact(&mut number)?;
    Ok(u64::from_be_bytes(number))
}

fn send(mut stream: &TcpStream, bytes: u64) -> Result<()> {
    use_cubic(stream)?;

    let chunk = vec![0; CHUNK];
    let mut left = bytes;
    while left > 0 {
        let part = left.min(CHUNK as u64);
        stream.write_all(&chunk[..part as usize])?;
        left -= part;
    }
    Ok(())
}

fn figures(stopwatch: &Stopwatch, bytes: u64) -> Result<Value> {
    let spent = stopwatch.read()?;
    let gigabytes = bytes as f64 / 1e9;
    Ok(json!({
        "secs": spent.secs,
        "gbit_s": gigabytes * 8.0 / spent.secs,
        "cpu_s_per_gb": spent.cpu_secs / gigabytes,
    }))
}
