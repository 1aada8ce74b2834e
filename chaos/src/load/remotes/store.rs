//! A remote S3 store that fails and misbehaves. It is an HTTP proxy in front of the gateways of the
//! cluster under test, so it also suffers that cluster's faults.

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tenfour_types::xml::{element_text, elements_with_any_name};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Share of the requests that get a fault.
const FAULT_PROBABILITY: f64 = 0.15;
/// Version listings are cut into pages of this many keys, and have no markers.
const KEYS_PER_PAGE: usize = 7;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const FAULTS: [Fault; 6] = [
    Fault::Respond(
        "503 Slow Down",
        "application/xml",
        "<Error><Code>SlowDown</Code></Error>",
    ),
    Fault::Respond("404 Not Found", "text/plain", "404 page not found"),
    Fault::LoseRequest,
    Fault::LoseResponse,
    Fault::CutResponse,
    Fault::DamageObject,
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Holds the status, content type and body.
    Respond(&'static str, &'static str, &'static str),
    LoseRequest,
    LoseResponse,
    CutResponse,
    DamageObject,
}

/// A store that serves requests until it is dropped.
pub struct RemoteStore {
    pub url: String,
    behavior: Arc<Behavior>,
    _accept_task: JoinSet<()>,
}

struct Behavior {
    gateway_addresses: Vec<String>,
    is_disguised: bool,
    has_faults: AtomicBool,
}

impl RemoteStore {
    /// Listens on `port` at an address that the gateways can reach. A store that `is_disguised`
    /// does not say that it is tenfour, so it assigns its own version ids to replicas.
    pub async fn start(
        gateway_urls: &[String],
        port: u16,
        is_disguised: bool,
        seed: u64,
    ) -> Result<Self> {
        let gateway_addresses: Vec<_> = gateway_urls
            .iter()
            .map(|url| url.replace("http://", ""))
            .collect();
        let first_address = gateway_addresses
            .first()
            .context("no gateway serves HTTP")?;
        let own_ip = TcpStream::connect(first_address).await?.local_addr()?.ip();
        let listener = TcpListener::bind((own_ip, port)).await?;
        let url = format!("http://{}", listener.local_addr()?);
        let behavior = Arc::new(Behavior {
            gateway_addresses,
            is_disguised,
            has_faults: AtomicBool::new(false),
        });
        let mut accept_task = JoinSet::new();
        let shared_behavior = behavior.clone();
        accept_task.spawn(async move {
            let mut connection_tasks = JoinSet::new();
            let mut rng = StdRng::seed_from_u64(seed);
            while let Ok((stream, _)) = listener.accept().await {
                let behavior = shared_behavior.clone();
                let rng = StdRng::seed_from_u64(rng.random());
                connection_tasks.spawn(async move {
                    timeout(REQUEST_TIMEOUT, behavior.serve(stream, rng)).await
                });
                while connection_tasks.try_join_next().is_some() {}
            }
        });
        Ok(Self {
            url,
            behavior,
            _accept_task: accept_task,
        })
    }

    pub fn set_faults(&self, has_faults: bool) {
        self.behavior
            .has_faults
            .store(has_faults, Ordering::Relaxed);
    }
}

impl Behavior {
    /// Serves one request, and closes the connection.
    async fn serve(&self, stream: TcpStream, mut rng: StdRng) -> Result<()> {
        let mut client = BufReader::new(stream);
        let request_head = read_head(&mut client).await?;
        let length = request_head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        let mut request_body = vec![0; length.map_or(Ok(0), str::parse)?];
        client.read_exact(&mut request_body).await?;
        let has_fault =
            self.has_faults.load(Ordering::Relaxed) && rng.random_bool(FAULT_PROBABILITY);
        let fault = FAULTS.choose(&mut rng).copied().filter(|_| has_fault);
        let target = request_head.split(' ').nth(1).unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let is_object_data =
            path.matches('/').count() > 1 && (query.is_empty() || query.starts_with("versionId="));
        let damage = |body: &mut Vec<u8>| {
            if let Some(byte) = body
                .last_mut()
                .filter(|_| is_object_data && fault == Some(Fault::DamageObject))
            {
                *byte ^= 1;
            }
        };
        match fault {
            Some(Fault::LoseRequest) => return Ok(()),
            Some(Fault::Respond(status, content_type, body)) => {
                let length = body.len();
                let response = format!(
                    "HTTP/1.1 {status}\r\ncontent-type: {content_type}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
                );
                return Ok(client.write_all(response.as_bytes()).await?);
            }
            _ => damage(&mut request_body),
        }
        let address = self
            .gateway_addresses
            .choose(&mut rng)
            .context("no gateway serves HTTP")?;
        let mut gateway = BufReader::new(TcpStream::connect(address).await?);
        let request = [
            request_head.as_bytes(),
            b"connection: close\r\n\r\n",
            &request_body,
        ];
        gateway.write_all(&request.concat()).await?;
        let mut head = read_head(&mut gateway).await?;
        let mut body = Vec::new();
        gateway.read_to_end(&mut body).await?;
        if head.starts_with("HTTP/1.1 200") {
            damage(&mut body);
        }
        if query.contains("versions=")
            && let Some(page) = shorten_listing(&String::from_utf8_lossy(&body))
        {
            (head, body) = (
                format!(
                    "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n",
                    page.len()
                ),
                page.into_bytes(),
            );
        }
        if self.is_disguised {
            head = head
                .replace("x-tenfour-bucket:", "x-other:")
                .replace("server: tenfour", "server: other");
        }
        match fault {
            Some(Fault::LoseResponse) => return Ok(()),
            Some(Fault::CutResponse) => body.truncate(body.len() / 2),
            _ => {}
        }
        Ok(client
            .write_all(&[head.as_bytes(), b"\r\n", &body].concat())
            .await?)
    }
}

/// Reads the head of an HTTP message, without its empty last line.
async fn read_head(stream: &mut BufReader<TcpStream>) -> Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(
            stream.read_line(&mut head).await? > 0,
            "the connection was closed"
        );
    }
    head.truncate(head.len() - 2);
    Ok(head)
}

/// Returns the first `KEYS_PER_PAGE` keys of a longer version listing.
fn shorten_listing(xml: &str) -> Option<String> {
    let entries = || elements_with_any_name(xml, ["Version", "DeleteMarker"]);
    let keys: BTreeSet<_> = entries()
        .map(|(_, entry)| element_text(entry, "Key"))
        .collect();
    let first_omitted_key = keys
        .iter()
        .nth(KEYS_PER_PAGE)
        .filter(|_| xml.ends_with("</ListVersionsResult>"))?;
    let kept_entries: Vec<_> = entries()
        .filter(|(_, entry)| element_text(entry, "Key") < *first_omitted_key)
        .map(|(name, entry)| format!("<{name}>{entry}</{name}>"))
        .collect();
    Some(format!(
        "<ListVersionsResult><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>{}</ListVersionsResult>",
        kept_entries.concat()
    ))
}
