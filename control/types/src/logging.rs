//! Log drivers and their options, which decide where a task's output goes. They have the same names
//! as in Docker.
//!
//! [`Logging`] holds validated settings only. An unknown driver or option is rejected with an error
//! that names it.

use core::time::Duration;

use crate::{container::LogDriver, labels::Labels};

/// The supported log drivers.
pub const DRIVERS: [&str; 7] =
    ["json-file", "local", "none", "journald", "syslog", "gelf", "fluentd"];

/// How many bytes of a task's output a node retains by default.
pub const RETAINED_BYTES: u64 = 20 << 20;
/// The lower limit for the retained output, in bytes. Anything smaller has no room for a line.
const RETAINED_BYTES_MIN: u64 = 4 << 10;
/// How many bytes of output are buffered by default while a log server is slow.
const BUFFER_BYTES: u64 = 1 << 20;
const BUFFER_BYTES_MIN: u64 = 32 << 10;
const BUFFER_BYTES_MAX: u64 = 256 << 20;

/// Options that all drivers accept.
const COMMON: [&str; 2] = ["mode", "max-buffer-size"];
/// The log options that attach the task's metadata to each line. Only some drivers accept them.
const METADATA: [&str; 3] = ["tag", "labels", "env"];
/// Options for the node's own copy of the output, with drivers that send it to a server.
const CACHE: [&str; 3] = ["cache-disabled", "cache-max-size", "cache-max-file"];
/// The fields that a tag may use in `{{.…}}`.
const TAG_FIELDS: [&str; 6] = ["ID", "FullID", "Name", "ImageName", "DaemonName", "Hostname"];

/// A validated log driver configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Logging {
    /// How many bytes of output are retained on the task's node. `None` retains nothing.
    pub kept_bytes: Option<u64>,
    /// The log server that also receives the output.
    pub server: Option<LogServer>,
    /// How many bytes are buffered while the server is slow.
    pub buffer_bytes: u64,
    /// The tag that identifies the task in each line. `{{.…}}` expands to per-task values.
    pub tag: Option<String>,
    /// The task labels to attach to each line.
    pub labels: Vec<String>,
    /// The environment variables to attach to each line.
    pub env: Vec<String>,
}

/// A server that receives a task's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogServer {
    /// The node's journal.
    Journald,
    /// A syslog server.
    Syslog {
        /// The server's address. `None` means the node's own syslog.
        address: Option<Address>,
        /// The syslog facility, from 0 to 23.
        facility: u8,
        /// The message format.
        format: SyslogFormat,
    },
    /// Graylog, or another server that speaks GELF.
    Gelf {
        /// The server's address.
        address: Address,
        /// The compression of messages that are sent over UDP.
        compression: Compression,
    },
    /// Fluentd, or another server that speaks its protocol.
    Fluentd {
        /// The server's address.
        address: Address,
        /// Whether timestamps have sub-second precision.
        exact: bool,
        /// The delay between two connection attempts.
        retry: Duration,
    },
}

/// Where a log server listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// A host and a UDP port.
    Udp(String, u16),
    /// A host and a TCP port.
    Tcp(String, u16),
    /// The path of a Unix stream socket on the node.
    Unix(String),
    /// The path of a Unix datagram socket on the node.
    UnixDatagram(String),
}

/// The format of syslog messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyslogFormat {
    /// The format that programs use for their own machine's syslog. It has no host name.
    Local,
    /// RFC 3164.
    Rfc3164,
    /// RFC 5424.
    Rfc5424,
    /// RFC 5424 with microseconds.
    Rfc5424Micro,
}

/// How GELF messages are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// gzip, which is Docker's default.
    Gzip,
    /// zlib, which has smaller headers than gzip.
    Zlib,
    /// No compression.
    None,
}

impl LogDriver {
    /// Whether the rotated log file is compressed.
    #[must_use]
    pub fn compresses(&self) -> bool {
        Options(&self.options).flag("compress") == Ok(true)
    }

    /// Whether output is dropped when the node's disk does not take it. Otherwise the task waits.
    #[must_use]
    pub fn is_non_blocking(&self) -> bool {
        Options(&self.options).text("mode") == Some("non-blocking")
    }

    /// Validates the driver's name and all its options.
    ///
    /// # Errors
    /// A message that names the invalid setting and the valid alternatives.
    pub fn check(&self) -> Result<Logging, String> {
        let specific: &[&str] = match self.name.as_str() {
            "json-file" | "local" => &["max-size", "max-file", "compress"],
            "none" | "journald" => &[],
            "syslog" => &["syslog-address", "syslog-facility", "syslog-format"],
            "gelf" => &["gelf-address", "gelf-compression-type"],
            "fluentd" => &[
                "fluentd-address",
                "fluentd-async",
                "fluentd-retry-wait",
                "fluentd-sub-second-precision",
            ],
            other => {
                let all = DRIVERS.join(", ");
                return Err(format!("there is no log driver `{other}`: use one of {all}"));
            }
        };
        let (metadata, cache) = match self.name.as_str() {
            "none" => (&[][..], &[][..]),
            "local" => (&[][..], &[][..]),
            "json-file" => (&METADATA[..], &[][..]),
            _ => (&METADATA[..], &CACHE[..]),
        };
        let known: Vec<&str> = [specific, metadata, cache, &COMMON].concat();
        if let Some(option) = self.options.keys().find(|key| !known.contains(&key.as_str())) {
            let (name, known) = (&self.name, known.join(", "));
            return Err(format!("log driver {name} has no option `{option}`: use {known}"));
        }
        let options = Options(&self.options);
        if options.text("mode").is_some_and(|mode| mode != "non-blocking") {
            return Err("log option mode must be non-blocking: programs never wait for a log \
                        server; use max-buffer-size to set how much output is buffered"
                .to_owned());
        }
        options.flag("compress")?;
        let retained_bytes = match self.name.as_str() {
            "none" => None,
            // Docker's default for this driver is 5 files of 20 MB.
            "local" => Some(options.retention("max-size", "max-file", 20 << 20, 5)?),
            "json-file" => Some(options.retention("max-size", "max-file", RETAINED_BYTES, 1)?),
            _ if options.flag("cache-disabled")? => None,
            _ => Some(options.retention("cache-max-size", "cache-max-file", RETAINED_BYTES, 1)?),
        };
        let buffer_bytes = options.size("max-buffer-size")?.unwrap_or(BUFFER_BYTES);
        if !(BUFFER_BYTES_MIN..=BUFFER_BYTES_MAX).contains(&buffer_bytes) {
            return Err("log option max-buffer-size: use a size from 32k to 256m".to_owned());
        }
        let tag = options.text("tag").map(str::to_owned);
        if let Some(tag) = &tag {
            expand(tag, |field| TAG_FIELDS.contains(&field).then(String::new))?;
        }
        Ok(Logging {
            kept_bytes: retained_bytes,
            server: self.server(&options)?,
            buffer_bytes,
            tag,
            labels: options.list("labels"),
            env: options.list("env"),
        })
    }

    fn server(&self, options: &Options<'_>) -> Result<Option<LogServer>, String> {
        Ok(Some(match self.name.as_str() {
            "journald" => LogServer::Journald,
            "syslog" => LogServer::Syslog {
                address: options.address(
                    "syslog-address",
                    514,
                    &["udp", "tcp", "unix", "unixgram"],
                )?,
                facility: facility(options.text("syslog-facility").unwrap_or("daemon"))?,
                format: match options.text("syslog-format").unwrap_or_default() {
                    "" => SyslogFormat::Local,
                    "rfc3164" => SyslogFormat::Rfc3164,
                    "rfc5424" => SyslogFormat::Rfc5424,
                    "rfc5424micro" => SyslogFormat::Rfc5424Micro,
                    other => {
                        return Err(format!(
                            "log option syslog-format={other}: use rfc3164, rfc5424 or rfc5424micro"
                        ));
                    }
                },
            },
            "gelf" => LogServer::Gelf {
                address: options
                    .address("gelf-address", 12201, &["udp", "tcp"])?
                    .ok_or("log driver gelf needs --log-opt gelf-address=udp://HOST:PORT")?,
                compression: match options.text("gelf-compression-type").unwrap_or("gzip") {
                    "gzip" => Compression::Gzip,
                    "zlib" => Compression::Zlib,
                    "none" => Compression::None,
                    other => {
                        return Err(format!(
                            "log option gelf-compression-type={other}: use gzip, zlib or none"
                        ));
                    }
                },
            },
            "fluentd" => {
                options.flag("fluentd-async")?;
                let retry = options.text("fluentd-retry-wait").map(parse_retry_wait).transpose()?;
                let default = || Address::Tcp("127.0.0.1".to_owned(), 24224);
                let address = options.address("fluentd-address", 24224, &["tcp", "unix"])?;
                LogServer::Fluentd {
                    address: address.unwrap_or_else(default),
                    exact: options.flag("fluentd-sub-second-precision")?,
                    retry: retry.unwrap_or(Duration::from_secs(1)),
                }
            }
            _ => return Ok(None),
        }))
    }
}

struct Options<'a>(&'a Labels);

impl Options<'_> {
    fn text(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn flag(&self, key: &str) -> Result<bool, String> {
        match self.text(key) {
            None | Some("false" | "0") => Ok(false),
            Some("true" | "1") => Ok(true),
            Some(other) => Err(format!("log option {key}={other}: use true or false")),
        }
    }

    fn list(&self, key: &str) -> Vec<String> {
        let items = self.text(key).unwrap_or_default().split(',').map(str::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    fn size(&self, key: &str) -> Result<Option<u64>, String> {
        let Some(text) = self.text(key) else { return Ok(None) };
        let bytes = parse_size(text);
        bytes.map(Some).ok_or_else(|| format!("log option {key}={text}: use a size like 10m"))
    }

    /// Returns how many bytes of output to retain: the log file size times the number of files.
    /// `size_key` and `files_key` name the options that set these two values. `bytes` and `count`
    /// are their defaults.
    fn retention(
        &self,
        size_key: &str,
        files_key: &str,
        bytes: u64,
        count: u64,
    ) -> Result<u64, String> {
        let bytes = self.size(size_key)?.unwrap_or(bytes);
        let count = match self.text(files_key) {
            None => count,
            Some(text) => {
                text.parse().ok().filter(|count| (1..=1000).contains(count)).ok_or_else(|| {
                    format!("log option {files_key}={text}: use a number from 1 to 1000")
                })?
            }
        };
        let total = bytes.saturating_mul(count);
        let enough = total >= RETAINED_BYTES_MIN;
        enough.then_some(total).ok_or_else(|| format!("log option {size_key}: use 4k or more"))
    }

    fn address(&self, key: &str, port: u16, schemes: &[&str]) -> Result<Option<Address>, String> {
        let Some(text) = self.text(key) else { return Ok(None) };
        let invalid = || {
            let schemes = schemes.join("://, ");
            format!("log option {key}={text}: use HOST:PORT or a path after one of {schemes}://")
        };
        // A Fluentd address may be written without a protocol.
        let (scheme, rest) = text.split_once("://").unwrap_or(("tcp", text));
        if !schemes.contains(&scheme) || rest.is_empty() {
            return Err(invalid());
        }
        if let Some(address) = match scheme {
            "unix" => Some(Address::Unix(rest.to_owned())),
            "unixgram" => Some(Address::UnixDatagram(rest.to_owned())),
            _ => None,
        } {
            return rest.starts_with('/').then_some(Some(address)).ok_or_else(invalid);
        }
        let bracketed = rest.strip_prefix('[').and_then(|rest| rest.split_once(']'));
        let (host, port) = match bracketed.or_else(|| rest.split_once(':')) {
            None => (rest, port),
            Some((host, "")) => (host, port),
            Some((host, port_text)) => {
                let port_text = port_text.strip_prefix(':').unwrap_or(port_text);
                (host, port_text.parse().ok().filter(|port| *port > 0).ok_or_else(invalid)?)
            }
        };
        let is_valid = !host.is_empty() && !host.contains(|c: char| c == '/' || c.is_whitespace());
        let host = is_valid.then(|| host.to_owned()).ok_or_else(invalid)?;
        Ok(Some(if scheme == "udp" { Address::Udp(host, port) } else { Address::Tcp(host, port) }))
    }
}

/// Replaces each `{{.Field}}` in `tag` with the field's value.
///
/// # Errors
/// `value` does not know a field, or `tag` is not a valid template.
pub fn expand(tag: &str, value: impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let (mut out, mut rest) = (String::new(), tag);
    while let Some((before, after)) = rest.split_once("{{") {
        let (inside, after) =
            after.split_once("}}").ok_or_else(|| format!("log tag `{tag}`: no }}}} after {{{{"))?;
        let expanded = inside.trim().strip_prefix('.').and_then(&value);
        let expanded = expanded.ok_or_else(|| {
            let fields = TAG_FIELDS.map(|field| format!("{{{{.{field}}}}}")).join(", ");
            format!("log tag `{tag}`: {{{{{inside}}}}} is not a known field: use {fields}")
        })?;
        out.extend([before, &expanded]);
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

/// Parses a size as Docker does, with units that are powers of 1024.
fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let text = text.strip_suffix('b').unwrap_or(&text);
    let text = text.strip_suffix('i').unwrap_or(text);
    let digits = text.trim_end_matches(['k', 'm', 'g', 't']);
    let power = match &text[digits.len()..] {
        "" => 0,
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        _ => return None,
    };
    digits.trim_end().parse::<u64>().ok()?.checked_mul(1 << (10 * power))
}

/// Parses `500ms`, `1s`, or a plain number of milliseconds.
fn parse_retry_wait(text: &str) -> Result<Duration, String> {
    let (number, unit) = match text.strip_suffix("ms") {
        Some(number) => (number, 1),
        None => text.strip_suffix('s').map_or((text, 1), |number| (number, 1000)),
    };
    let ms = number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit));
    ms.filter(|ms| (1..=60_000).contains(ms))
        .map(Duration::from_millis)
        .ok_or_else(|| format!("log option fluentd-retry-wait={text}: use a time from 1ms to 60s"))
}

fn facility(text: &str) -> Result<u8, String> {
    const NAMES: [&str; 24] = [
        "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron",
        "authpriv", "ftp", "", "", "", "", "local0", "local1", "local2", "local3", "local4",
        "local5", "local6", "local7",
    ];
    let named = (0..).zip(NAMES).find(|(_, name)| *name == text).map(|(number, _)| number);
    let number = named.or_else(|| text.parse().ok()).filter(|number| *number < 24);
    number.ok_or_else(|| {
        format!("log option syslog-facility={text}: use a name like daemon or local0, or 0 to 23")
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check(name: &str, options: &[(&str, &str)]) -> Result<Logging, String> {
        let options = options.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        LogDriver { name: name.to_owned(), options }.check()
    }

    #[test]
    fn retained_output_is_bounded() {
        let retention = |name, options: &[_]| check(name, options).unwrap().kept_bytes;
        assert_eq!(retention("json-file", &[]), Some(RETAINED_BYTES));
        assert_eq!(
            retention("json-file", &[("max-size", "10m"), ("max-file", "3")]),
            Some(30 << 20)
        );
        assert_eq!(retention("local", &[]), Some(100 << 20));
        assert_eq!(retention("none", &[]), None);
        let address = ("gelf-address", "udp://logs:12201");
        assert_eq!(retention("gelf", &[address]), Some(RETAINED_BYTES));
        assert_eq!(retention("gelf", &[address, ("cache-disabled", "true")]), None);
    }

    #[test]
    fn server_options_are_parsed() {
        let server = |name, options: &[_]| check(name, options).unwrap().server.unwrap();
        let syslog = server("syslog", &[("syslog-address", "tcp://[::1]:601")]);
        let (facility, format) = (3, SyslogFormat::Local);
        let address = Some(Address::Tcp("::1".into(), 601));
        assert_eq!(syslog, LogServer::Syslog { address, facility, format });
        let local = server("syslog", &[("syslog-facility", "local7")]);
        assert_eq!(local, LogServer::Syslog { address: None, facility: 23, format });
        for (text, address) in [
            ("logs", Address::Tcp("logs".into(), 24224)),
            ("logs:1", Address::Tcp("logs".into(), 1)),
            ("unix:///run/f.sock", Address::Unix("/run/f.sock".into())),
        ] {
            let parsed = server("fluentd", &[("fluentd-address", text)]);
            let retry = Duration::from_secs(1);
            assert_eq!(parsed, LogServer::Fluentd { address, exact: false, retry });
        }
    }

    #[test]
    fn errors_name_the_invalid_driver_or_option() {
        for (name, option, expected) in [
            ("splunk", None, "there is no log driver `splunk`: use one of json-file"),
            ("journald", Some(("max-size", "1m")), "no option `max-size`"),
            ("json-file", Some(("max-size", "big")), "max-size=big"),
            ("json-file", Some(("max-size", "1k")), "4k or more"),
            ("json-file", Some(("max-file", "0")), "max-file=0"),
            ("json-file", Some(("compress", "gzip")), "compress"),
            ("json-file", Some(("mode", "blocking")), "non-blocking"),
            ("syslog", Some(("syslog-address", "tcp+tls://a:1")), "syslog-address"),
            ("syslog", Some(("syslog-address", "tcp://a:b")), "syslog-address"),
            ("syslog", Some(("syslog-format", "x")), "rfc5424"),
            ("syslog", Some(("tag", "{{.Mood}}")), "{{.Mood}} is not a known field"),
            ("gelf", None, "needs --log-opt gelf-address"),
            ("fluentd", Some(("fluentd-retry-wait", "1h")), "fluentd-retry-wait"),
        ] {
            let error = check(name, option.as_slice()).unwrap_err();
            assert!(error.contains(expected), "{name} {option:?}: {error}");
        }
    }

    #[test]
    fn tags_are_expanded() {
        let value = |field: &str| (field == "Name").then(|| "web.1".to_owned());
        assert_eq!(expand("a/{{.Name}}/{{ .Name }}", value).unwrap(), "a/web.1/web.1");
        assert!(expand("{{.Name", value).unwrap_err().contains("}}"));
    }

    proptest! {
        #[test]
        fn no_option_panics(name in 0..DRIVERS.len(), key in "[a-z-]{1,20}", value: String) {
            for key in [&*key, "tag", "max-size", "syslog-address", "fluentd-address", "max-file"] {
                let _ = check(DRIVERS[name], &[(key, &value)]);
            }
        }
    }
}
