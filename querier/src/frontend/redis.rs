//! The shared tier of the result cache. A Redis that is down, slow or full only causes misses.
//!
//! The client is written here because it needs four commands, a bound on reply sizes, and timeouts from [`Env`].

use super::lru::Key;
use bytes::Bytes;
use config::Secret;
use model::env::Env;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use std::{
    io::{self, Write as _},
    str::FromStr,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    sync::Semaphore,
};
use xxhash_rust::xxh3::Xxh3;

const READ_TIMEOUT: Duration = Duration::from_millis(500);
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// After a failure Redis is left alone for this long.
const BACKOFF: Duration = Duration::from_secs(5);

const IDLE_CONNECTIONS_MAX: usize = 16;

/// Writes in progress; further ones are dropped.
const WRITES_MAX: usize = 4;

/// Seconds after which Redis may drop an entry.
const EXPIRY: &[u8] = b"86400";

const LINE_BYTES_MAX: u64 = 1024;

/// `redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`.
#[derive(Debug, Clone)]
pub struct RedisUrl {
    address: String,
    /// The user, which may be empty, and the password.
    credentials: Option<(String, Secret)>,
    database: u32,
}

/// Errors never quote the URL, which may hold a password.
impl FromStr for RedisUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]; TLS is not supported";
        let rest = text.strip_prefix("redis://").ok_or(EXPECTED)?;
        let (credentials, rest) = rest
            .rsplit_once('@')
            .map_or((None, rest), |(who, rest)| (Some(who), rest));
        let (host, database) = rest.split_once('/').unwrap_or((rest, ""));
        let authority: ::http::uri::Authority = host.parse().map_err(|_| EXPECTED)?;
        let port = match authority.port_u16() {
            None if authority.host() != host => return Err(EXPECTED),
            port => port.unwrap_or(6379),
        };
        let decode = |text| {
            percent_encoding::percent_decode_str(text)
                .decode_utf8()
                .map_err(|_| EXPECTED)
        };
        let credentials = match credentials.map(|who| who.split_once(':').unwrap_or(("", who))) {
            Some((user, password)) => Some((decode(user)?.into_owned(), Secret::from(&*decode(password)?))),
            None => None,
        };
        Ok(Self {
            address: format!("{}:{port}", authority.host()),
            credentials,
            database: if database.is_empty() { "0" } else { database }
                .parse()
                .map_err(|_| EXPECTED)?,
        })
    }
}

pub(super) struct Redis {
    env: Env,
    url: RedisUrl,
    idle: Mutex<Vec<Connection>>,
    /// The monotonic time of the next attempt, while it is failing.
    retry_at: Mutex<Option<Duration>>,
    writes: Arc<Semaphore>,
    failures: Counter,
}

type Connection = BufReader<TcpStream>;

/// Commands that are sent together.
#[derive(Default)]
struct Pipeline {
    bytes: Vec<u8>,
    commands: usize,
}

impl Pipeline {
    fn add(&mut self, words: &[&[u8]]) {
        let _ = write!(self.bytes, "*{}\r\n", words.len());
        for word in words {
            let _ = write!(self.bytes, "${}\r\n", word.len());
            self.bytes.extend_from_slice(word);
            self.bytes.extend_from_slice(b"\r\n");
        }
        self.commands += 1;
    }

    /// One reply for each command: `Some` for a string, `None` for a status or a missing key.
    async fn run(&self, connection: &mut Connection, mut bytes_left: usize) -> io::Result<Vec<Option<Bytes>>> {
        connection.write_all(&self.bytes).await?;
        let mut replies = Vec::with_capacity(self.commands);
        for _ in 0..self.commands {
            let mut line = String::new();
            (&mut *connection).take(LINE_BYTES_MAX).read_line(&mut line).await?;
            let length = match line.strip_suffix("\r\n").and_then(|line| line.split_at_checked(1)) {
                Some(("+", _) | ("$", "-1")) => None,
                Some(("$", length)) => Some(length.parse::<usize>().map_err(io::Error::other)?),
                Some(("-", error)) => return Err(io::Error::other(error.escape_debug().to_string())),
                _ => return Err(io::Error::other("the connection was closed, or the reply is not RESP")),
            };
            let Some(length) = length else {
                replies.push(None);
                continue;
            };
            let left = bytes_left.checked_sub(length);
            bytes_left = left.ok_or_else(|| io::Error::other("the cached results exceed the size limit"))?;
            let mut value = vec![0; length + 2];
            connection.read_exact(&mut value).await?;
            replies.push(Some(Bytes::from(value).slice(..length)));
        }
        Ok(replies)
    }
}

fn name(key: &Key) -> Vec<u8> {
    let mut name = b"narthex:".to_vec();
    key.iter().for_each(|byte| drop(write!(name, "{byte:02x}")));
    name
}

/// Follows each value, so that a damaged or misplaced one is a miss.
fn checksum(key: &Key, value: &[u8]) -> [u8; 8] {
    let mut hasher = Xxh3::new();
    hasher.update(key);
    hasher.update(value);
    hasher.digest().to_le_bytes()
}

impl Redis {
    pub(super) fn new(env: Env, url: RedisUrl, failures: Counter) -> Arc<Self> {
        Arc::new(Self {
            env,
            url,
            idle: Mutex::default(),
            retry_at: Mutex::default(),
            writes: Arc::new(Semaphore::new(WRITES_MAX)),
            failures,
        })
    }

    /// The values of `keys`, of at most `bytes_max` together; fewer than `keys` after a failure.
    pub(super) async fn get(&self, keys: &[Key], bytes_max: usize) -> Vec<Option<Bytes>> {
        let mut pipeline = Pipeline::default();
        keys.iter().for_each(|key| pipeline.add(&[b"GET", &name(key)]));
        let replies = self.send(&pipeline, bytes_max, READ_TIMEOUT).await;
        let verified = |(reply, key): (Option<Bytes>, &Key)| {
            let mut value = reply?;
            let stored = value.split_off(value.len().checked_sub(8)?);
            (*stored == checksum(key, &value)).then_some(value)
        };
        replies.into_iter().flatten().zip(keys).map(verified).collect()
    }

    /// Stores values in the background.
    pub(super) fn set(self: &Arc<Self>, entries: Vec<(Key, Bytes)>) {
        let Ok(permit) = Arc::clone(&self.writes).try_acquire_owned() else {
            return;
        };
        let this = Arc::clone(self);
        let write = async move {
            let mut pipeline = Pipeline::default();
            for (key, value) in entries {
                let value = [&value[..], &checksum(&key, &value)].concat();
                pipeline.add(&[b"SET", &name(&key), &value, b"EX", EXPIRY]);
            }
            this.send(&pipeline, 0, WRITE_TIMEOUT).await;
            drop(permit);
        };
        self.env.spawn.task("redis write", Box::pin(write));
    }

    async fn send(&self, pipeline: &Pipeline, bytes_max: usize, timeout: Duration) -> Option<Vec<Option<Bytes>>> {
        let clock = &self.env.clock;
        if self.retry_at.lock().is_some_and(|at| clock.monotonic() < at) {
            return None;
        }
        let result = tokio::select! {
            result = self.exchange(pipeline, bytes_max) => result,
            () = clock.sleep(timeout) => Err(io::ErrorKind::TimedOut.into()),
        };
        let retry_at = result.is_err().then(|| clock.monotonic() + BACKOFF);
        let was_failing = std::mem::replace(&mut *self.retry_at.lock(), retry_at).is_some();
        let address = &self.url.address;
        match &result {
            Ok(_) if was_failing => tracing::info!(address, "Redis is available again"),
            Ok(_) => {}
            Err(_) if was_failing => _ = self.failures.inc(),
            Err(error) => {
                self.failures.inc();
                tracing::warn!(address, %error, "Redis failed; queries continue without the shared cache");
            }
        }
        result.ok()
    }

    /// A connection returns to the pool only after a complete exchange.
    async fn exchange(&self, pipeline: &Pipeline, bytes_max: usize) -> io::Result<Vec<Option<Bytes>>> {
        let mut idle = self.idle.lock().pop();
        loop {
            let is_new = idle.is_none();
            let mut connection = match idle.take() {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            match pipeline.run(&mut connection, bytes_max).await {
                Ok(replies) => {
                    let mut pool = self.idle.lock();
                    if pool.len() < IDLE_CONNECTIONS_MAX {
                        pool.push(connection);
                    }
                    return Ok(replies);
                }
                Err(error) if is_new => return Err(error),
                // Redis may have closed it while it was idle.
                Err(_) => {}
            }
        }
    }

    async fn connect(&self) -> io::Result<Connection> {
        let stream = TcpStream::connect(&self.url.address).await?;
        stream.set_nodelay(true)?;
        let (mut connection, mut setup) = (BufReader::new(stream), Pipeline::default());
        match &self.url.credentials {
            Some((user, password)) if user.is_empty() => setup.add(&[b"AUTH", password.expose().as_bytes()]),
            Some((user, password)) => setup.add(&[b"AUTH", user.as_bytes(), password.expose().as_bytes()]),
            None => {}
        }
        if self.url.database != 0 {
            setup.add(&[b"SELECT", self.url.database.to_string().as_bytes()]);
        }
        setup.run(&mut connection, 0).await?;
        Ok(connection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_have_defaults_and_hide_their_password() {
        let url: RedisUrl = "redis://cache".parse().unwrap();
        assert_eq!((&*url.address, url.database), ("cache:6379", 0));
        let url: RedisUrl = "redis://me:p%40ss@[::1]:7000/3".parse().unwrap();
        assert!(!format!("{url:?}").contains("p@ss"));
        let (user, password) = url.credentials.unwrap();
        assert_eq!((&*url.address, url.database), ("[::1]:7000", 3));
        assert_eq!((&*user, password.expose()), ("me", "p@ss"));
        for bad in ["cache:6379", "rediss://cache", "redis://", "redis://a:x", "redis://a/b"] {
            assert!(bad.parse::<RedisUrl>().is_err(), "{bad}");
        }
    }
}
