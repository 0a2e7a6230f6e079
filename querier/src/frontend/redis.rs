//! The shared tier of the result cache. A Redis that is down, slow or full only causes misses.
//!
//! The client is written here because it needs four commands, a bound on reply sizes, and timeouts from [`Env`].

use super::{FrontendSettings, lru::Key};
use bytes::Bytes;
use config::Secret;
use model::{
    env::Env,
    memory::{Consumer, Demand},
    quota::Hold,
};
use prometheus_client::metrics::counter::Counter;
use std::{
    io::{self, Write as _},
    str::FromStr,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    sync::Semaphore,
};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};
use tracing_mutex::parkinglot::Mutex;
use xxhash_rust::xxh3::Xxh3;

const READ_TIMEOUT: Duration = Duration::from_millis(500);
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// After a failure Redis is left alone for this long.
const BACKOFF: Duration = Duration::from_secs(5);

const IDLE_CONNECTIONS_MAX: usize = 16;

/// The maximum number of concurrent writes; further ones are dropped.
const WRITES_MAX: usize = 4;

/// The time after which Redis drops an entry.
pub const REDIS_EXPIRY: Duration = Duration::from_secs(86_400);

const LINE_BYTES_MAX: u64 = 1024;

/// `redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`.
#[derive(Debug, Clone)]
pub struct RedisUrl {
    address: String,
    /// The name that the certificate must have, if the connection uses TLS.
    tls_name: Option<ServerName<'static>>,
    /// The user, which may be empty, and the password.
    credentials: Option<(String, Secret)>,
    database: u32,
}

impl RedisUrl {
    /// Whether the scheme is `rediss`.
    pub fn uses_tls(&self) -> bool {
        self.tls_name.is_some()
    }
}

/// Errors never quote the URL, which may hold a password.
impl FromStr for RedisUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]";
        let Some((scheme @ ("redis" | "rediss"), rest)) = text.split_once("://") else {
            return Err(EXPECTED);
        };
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
        let name = || authority.host().trim_matches(['[', ']']).to_owned().try_into();
        Ok(Self {
            address: format!("{}:{port}", authority.host()),
            tls_name: (scheme == "rediss").then(name).transpose().map_err(|_| EXPECTED)?,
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
    /// The prefix of every Redis key.
    prefix: String,
    tls: Option<TlsConnector>,
    idle: Mutex<Vec<Connection>>,
    /// While Redis is failing, the monotonic time of the next attempt.
    retry_at: Mutex<Option<Duration>>,
    writes: Arc<Semaphore>,
    failures: Counter,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

type Connection = BufReader<Box<dyn Stream>>;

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

    /// Sends the commands and returns one reply for each: `Some` for a string, `None` for a status, a missing key or a
    /// string that exceeds `bytes_left` or the memory of the current read.
    async fn run(&self, connection: &mut Connection, mut bytes_left: usize) -> io::Result<Vec<Option<Bytes>>> {
        connection.write_all(&self.bytes).await?;
        connection.flush().await?;
        let mut hold = Hold::current();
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
            if length > bytes_left || hold.grow(length).is_err() {
                let mut skipped = (&mut *connection).take((length as u64).saturating_add(2));
                tokio::io::copy(&mut skipped, &mut tokio::io::sink()).await?;
                replies.push(None);
                continue;
            }
            bytes_left -= length;
            let mut value = vec![0; length + 2];
            connection.read_exact(&mut value).await?;
            replies.push(Some(Bytes::from(value).slice(..length)));
        }
        Ok(replies)
    }
}

/// Returns the checksum that is appended to each value, so that a damaged value or one under the wrong key is a miss.
fn checksum(name: &[u8], value: &[u8]) -> [u8; 8] {
    let mut hasher = Xxh3::new();
    hasher.update(name);
    hasher.update(value);
    hasher.digest().to_le_bytes()
}

impl Redis {
    /// Creates the client, or returns `None` if no Redis is configured.
    pub(super) fn new(env: &Env, settings: &FrontendSettings, failures: Counter) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            url: settings.redis.clone()?,
            env: env.clone(),
            prefix: format!("narthex:{}:", settings.redis_namespace),
            tls: settings.redis_tls.clone().map(TlsConnector::from),
            idle: Mutex::default(),
            retry_at: Mutex::default(),
            writes: Arc::new(Semaphore::new(WRITES_MAX)),
            failures,
        }))
    }

    fn name(&self, key: &Key) -> Vec<u8> {
        let mut name = self.prefix.clone().into_bytes();
        key.iter().for_each(|byte| drop(write!(name, "{byte:02x}")));
        name
    }

    /// Fetches the values of `keys`, up to `bytes_max` in total. Returns an empty list if Redis fails.
    pub(super) async fn get(&self, keys: &[Key], bytes_max: usize) -> Vec<Option<Bytes>> {
        let mut pipeline = Pipeline::default();
        keys.iter().for_each(|key| pipeline.add(&[b"GET", &self.name(key)]));
        let replies = self.send(&pipeline, bytes_max, READ_TIMEOUT).await;
        let verified = |(reply, key): (Option<Bytes>, &Key)| {
            let mut value = reply?;
            let stored = value.split_off(value.len().checked_sub(8)?);
            (*stored == checksum(&self.name(key), &value)).then_some(value)
        };
        replies.into_iter().flatten().zip(keys).map(verified).collect()
    }

    /// Stores values in the background, unless memory is short.
    pub(super) fn set(self: &Arc<Self>, entries: Vec<(Key, Bytes)>) {
        let Ok(permit) = Arc::clone(&self.writes).try_acquire_owned() else {
            return;
        };
        // Charge twice the size: for the values, and for their copy in the commands.
        let bytes: usize = entries.iter().map(|(_, value)| value.len() + 256).sum();
        let charge = self.env.memory().charge(Consumer::Reads);
        if charge.try_grow(Demand::Cache, 2 * bytes).is_err() {
            return;
        }
        let this = Arc::clone(self);
        let write = async move {
            let mut pipeline = Pipeline::default();
            pipeline.bytes.reserve(bytes);
            for (key, value) in entries {
                let name = this.name(&key);
                let value = [&value[..], &checksum(&name, &value)].concat();
                pipeline.add(&[
                    b"SET",
                    &name,
                    &value,
                    b"EX",
                    REDIS_EXPIRY.as_secs().to_string().as_bytes(),
                ]);
            }
            this.send(&pipeline, 0, WRITE_TIMEOUT).await;
            drop((permit, charge));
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

    /// Runs `pipeline` on a pooled or new connection. The connection returns to the pool only after a complete
    /// exchange.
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
                // Redis may have closed the pooled connection while it was idle, so retry on a new one.
                Err(_) => {}
            }
        }
    }

    async fn connect(&self) -> io::Result<Connection> {
        let stream = TcpStream::connect(&self.url.address).await?;
        stream.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match (self.url.tls_name.clone(), &self.tls) {
            (None, _) => Box::new(stream),
            (Some(name), Some(tls)) => Box::new(Box::pin(tls.connect(name, stream)).await?),
            (Some(_), None) => return Err(io::Error::other("there is no valid TLS configuration")),
        };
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
    fn redis_url_has_default_port_and_database_and_hides_its_password() {
        let url_of = |text: &str| text.parse::<RedisUrl>().unwrap();
        let url = url_of("redis://cache");
        assert_eq!((&*url.address, url.database), ("cache:6379", 0));
        let url: RedisUrl = "redis://me:p%40ss@[::1]:7000/3".parse().unwrap();
        assert!(!format!("{url:?}").contains("p@ss"));
        let (user, password) = url.credentials.unwrap();
        assert_eq!((&*url.address, url.database), ("[::1]:7000", 3));
        assert_eq!((&*user, password.expose()), ("me", "p@ss"));
        assert!(!url_of("redis://cache").uses_tls() && url_of("rediss://[::1]:7000").uses_tls());
        for bad in ["cache:6379", "https://cache", "redis://", "redis://a:x", "redis://a/b"] {
            assert!(bad.parse::<RedisUrl>().is_err(), "{bad}");
        }
    }
}
