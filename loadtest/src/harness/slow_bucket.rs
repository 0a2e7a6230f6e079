//! Serves a directory as a read-only S3 bucket on loopback, with latency, and counts requests and bytes.
//!
//! Bodies go from the page cache to the socket. A real S3 server would use more CPU than the clients under test.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufRead, BufReader, Seek, SeekFrom, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

/// The server, which stops accepting connections when dropped.
pub(crate) struct SlowBucket {
    address: SocketAddr,
    shared: Option<Arc<Shared>>,
}

struct Shared {
    dir: PathBuf,
    /// The size of each object.
    objects: BTreeMap<String, u64>,
    latency: Duration,
    requests: AtomicU64,
    bytes: AtomicU64,
}

impl SlowBucket {
    /// Serves the files that are in `dir` now.
    pub(crate) fn start(dir: &Path, latency: Duration) -> io::Result<Self> {
        let mut objects = BTreeMap::new();
        list_files(dir, "", &mut objects)?;
        let shared = Arc::new(Shared {
            dir: dir.to_owned(),
            objects,
            latency,
            requests: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
        });
        let (listener, weak) = (TcpListener::bind("127.0.0.1:0")?, Arc::downgrade(&shared));
        let address = listener.local_addr()?;
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| weak.strong_count() > 0) {
                let weak = weak.clone();
                // An error means that the client has hung up.
                thread::spawn(move || drop(serve(stream, &weak)));
            }
        });
        let shared = Some(shared);
        Ok(Self { address, shared })
    }

    /// The value of `--objstore.config`.
    pub(crate) fn config(&self) -> String {
        format!(
            "{{type: S3, config: {{bucket: blocks, endpoint: '{}', insecure: true, region: us-east-1, \
             access_key: key, secret_key: secret}}}}",
            self.address
        )
    }

    /// Returns the number of requests and of bytes served since the last call.
    pub(crate) fn take_counts(&self) -> (u64, u64) {
        let take = |shared: &Arc<Shared>| (shared.requests.swap(0, Relaxed), shared.bytes.swap(0, Relaxed));
        self.shared.as_ref().map(take).unwrap_or_default()
    }
}

impl Drop for SlowBucket {
    fn drop(&mut self) {
        self.shared = None;
        // Connect once, so that the listener thread wakes up and exits.
        drop(TcpStream::connect(self.address));
    }
}

fn list_files(dir: &Path, prefix: &str, objects: &mut BTreeMap<String, u64>) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let (key, metadata) = (format!("{prefix}{}", entry.file_name().display()), entry.metadata()?);
        match metadata.is_dir() {
            true => list_files(&entry.path(), &format!("{key}/"), objects)?,
            false => drop(objects.insert(key, metadata.len())),
        }
    }
    Ok(())
}

fn serve(mut stream: TcpStream, shared: &Weak<Shared>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut lines = BufReader::new(stream.try_clone()?).lines().map_while(Result::ok);
    loop {
        let head = Vec::from_iter(lines.by_ref().take_while(|line| !line.is_empty()));
        let (Some(first), Some(shared)) = (head.first(), shared.upgrade()) else {
            return Ok(());
        };
        shared.requests.fetch_add(1, Relaxed);
        thread::sleep(shared.latency);
        let mut words = first.split(' ');
        let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let key = path.trim_start_matches("/blocks").trim_start_matches('/');
        let range = (head.iter()).find_map(|line| Some(line.to_lowercase().strip_prefix("range: bytes=")?.to_owned()));
        let (status, body) = match (method, shared.objects.get(key)) {
            ("GET" | "HEAD", Some(size)) => {
                shared.send_object(&mut stream, (key, *size), range.as_deref(), method == "GET")?;
                continue;
            }
            ("GET", None) if key.is_empty() => ("200 OK", shared.list(query)),
            ("GET" | "HEAD", None) => ("404 Not Found", "<Error><Code>NoSuchKey</Code></Error>".to_owned()),
            _ => return stream.write_all(b"HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"),
        };
        let (length, body) = (body.len(), if method == "GET" { &body } else { "" });
        stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}").as_bytes())?;
    }
}

impl Shared {
    fn send_object(
        &self,
        stream: &mut TcpStream,
        (key, size): (&str, u64),
        range: Option<&str>,
        with_body: bool,
    ) -> io::Result<()> {
        let (first, last) = range.and_then(|range| range.split_once('-')).unwrap_or_default();
        let end = last.parse().map_or(size, |last: u64| size.min(last.saturating_add(1)));
        let start = first.parse().unwrap_or(0).min(end);
        let status = match range {
            Some(_) => format!(
                "206 Partial Content\r\nContent-Range: bytes {start}-{}/{size}",
                end.saturating_sub(1)
            ),
            None => "200 OK".to_owned(),
        };
        let version = "ETag: \"1\"\r\nLast-Modified: Wed, 01 Jan 2025 00:00:00 GMT";
        let length = end - start;
        stream.write_all(format!("HTTP/1.1 {status}\r\n{version}\r\nContent-Length: {length}\r\n\r\n").as_bytes())?;
        if with_body {
            self.bytes.fetch_add(length, Relaxed);
            let mut file = File::open(self.dir.join(key))?;
            file.seek(SeekFrom::Start(start))?;
            send_file(&file, length, stream)?;
        }
        Ok(())
    }

    fn list(&self, query: &str) -> String {
        let parameter = |name: &str| {
            let value = query.split('&').find_map(|pair| pair.strip_prefix(name));
            value.unwrap_or_default().replace("%2F", "/")
        };
        let (prefix, is_flat) = (parameter("prefix="), parameter("delimiter=").is_empty());
        let mut entries = BTreeSet::new();
        for (key, size) in &self.objects {
            let Some(rest) = key.strip_prefix(&prefix) else {
                continue;
            };
            entries.insert(match rest.split_once('/').filter(|_| !is_flat) {
                Some((dir, _)) => format!("<CommonPrefixes><Prefix>{prefix}{dir}/</Prefix></CommonPrefixes>"),
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{size}</Size><ETag>\"1\"</ETag>\
                     <LastModified>2025-01-01T00:00:00.000Z</LastModified></Contents>"
                ),
            });
        }
        let entries = String::from_iter(entries);
        format!("<ListBucketResult><IsTruncated>false</IsTruncated>{entries}</ListBucketResult>")
    }
}

/// Sends `length` bytes of a file with `sendfile`, because `io::copy` would pass them through a small buffer.
#[cfg(target_os = "linux")]
fn send_file(file: &File, mut length: u64, stream: &mut TcpStream) -> io::Result<()> {
    while length > 0 {
        match rustix::fs::sendfile(&*stream, file, None, length as usize)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            sent => length -= sent as u64,
        }
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn send_file(file: &File, length: u64, stream: &mut TcpStream) -> io::Result<()> {
    io::copy(&mut io::Read::take(file, length), stream).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::http::{Client, Url};

    #[test]
    fn ranges_and_listings_are_served_and_counted() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("a")).unwrap();
        std::fs::write(dir.path().join("a/b"), "0123456789").unwrap();
        let bucket = SlowBucket::start(dir.path(), Duration::ZERO).unwrap();
        let url = Url::parse(&format!("http://{}", bucket.address)).unwrap();
        let mut client = Client::new(&url, &[], Duration::from_secs(10));
        let mut get = |path, headers| client.send("GET", path, headers, b"").unwrap();
        assert_eq!(get("/blocks/a/b", "Range: bytes=7-20\r\n").text(), "789");
        assert!(
            get("/blocks?list-type=2", "")
                .text()
                .contains("<Key>a/b</Key><Size>10<")
        );
        assert!(get("/blocks?delimiter=%2F", "").text().contains("<Prefix>a/</Prefix>"));
        assert_eq!(get("/blocks/a/c", "").status, 404);
        assert_eq!(bucket.take_counts(), (4, 3));
    }
}
