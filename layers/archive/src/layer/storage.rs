//! The real buckets: S3 and compatible servers, Google's and Azure's stores, and a directory.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::buffered::BufWriter;
use object_store::client::HttpError;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    Certificate, ClientOptions, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig, RetryError,
};
use quorate_protocol::ids::Index;
use quorate_protocol::time::Timestamp;
use tokio::io::AsyncWriteExt as _;

use super::address::{Address, Scheme};
use crate::core::{Bucket, Error, Name, Object};

/// The timeout of a call, including its retries. An upload gets more time for its bytes, at the slowest speed.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const BYTES_PER_MS_MIN: u64 = 50;

/// The number of immediate retries of one request.
const RETRIES_MAX: usize = 3;

/// A longer object is uploaded in parts of this length, of which at most two are in memory. S3 accepts no shorter parts.
const PART_BYTES: usize = 5 << 20;

/// The maximum number of entries in a listing.
pub(super) const LISTED_MAX: u64 = 16_000_000;

/// The maximum length of a text from the bucket in an error.
const QUOTED_CHARS_MAX: usize = 200;

const OPTIONS: &str = "check the bucket, the path and the permissions, and the credentials, the region and the endpoint's URL \
    in the environment";

/// The object store at an [`Address`].
#[derive(Debug)]
pub struct Storage(Arc<dyn ObjectStore>);

impl Storage {
    /// Makes no request. Credentials come from the environment, or later from the instance's role.
    pub async fn open(address: &Address) -> Result<Self, Error> {
        let address = address.clone();
        // Opening reads files, and a network file system may hang.
        let opening = async { tokio::task::spawn_blocking(move || build(&address)).await? };
        call("open", opening).await.map(Self)
    }

    /// Writes and deletes an object, to test the permissions.
    pub(super) async fn probe(&self) -> Result<(), Error> {
        call("write to", self.0.put(&"probe".into(), "probe".into())).await?;
        self.delete("probe").await
    }

    /// Returns the number in the file `id`, which the first caller chooses at random.
    pub(super) async fn id(&self) -> Result<Option<u64>, Error> {
        let path = Path::from("id");
        let read =
            async || call("read", found(async { self.0.get(&path).await?.bytes().await })).await;
        if read().await?.is_none() {
            let id = getrandom::u64().expect("the system gives out randomness").to_string();
            // If another machine is faster, its number counts.
            drop(call("write to", self.0.put_opts(&path, id.into(), PutMode::Create.into())).await);
        }
        Ok(read().await?.and_then(|bytes| str::from_utf8(&bytes).ok()?.parse().ok()))
    }
}

fn build(address: &Address) -> object_store::Result<Arc<dyn ObjectStore>> {
    let Address { scheme, bucket, path, .. } = address;
    let retry = RetryConfig {
        max_retries: RETRIES_MAX,
        retry_timeout: CALL_TIMEOUT,
        ..RetryConfig::default()
    };
    let store: Box<dyn ObjectStore> = match scheme {
        Scheme::File => {
            // A missing directory is not created, because its file system may not be mounted.
            return Ok(Arc::new(
                LocalFileSystem::new_with_prefix(format!("/{path}"))?.with_fsync(true),
            ));
        }
        Scheme::S3 => {
            let builder = AmazonS3Builder::from_env().with_bucket_name(bucket);
            Box::new(builder.with_retry(retry).with_client_options(client()?).build()?)
        }
        Scheme::Google => {
            let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket);
            Box::new(builder.with_retry(retry).with_client_options(client()?).build()?)
        }
        Scheme::Azure => {
            let builder = MicrosoftAzureBuilder::from_env().with_container_name(bucket);
            Box::new(builder.with_retry(retry).with_client_options(client()?).build()?)
        }
    };
    Ok(Arc::new(PrefixStore::new(store, Path::parse(path)?)))
}

fn client() -> object_store::Result<ClientOptions> {
    // The HTTP client needs a default provider. If there is one already, it serves as well.
    drop(Arc::unwrap_or_clone(quorate_transport::tls::provider()).install_default());
    // Only an endpoint that the operator has given as `http://` is used without TLS.
    let mut options = ClientOptions::new().with_allow_http(true).with_timeout_disabled();
    // The container image has no files with certificate authorities.
    if rustls_native_certs::load_native_certs().certs.is_empty() {
        for root in webpki_root_certs::TLS_SERVER_ROOT_CERTS {
            options = options.with_root_certificate(Certificate::from_der(root)?);
        }
    }
    Ok(options)
}

async fn call<T>(
    what: &str,
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T, Error> {
    call_with(what, 0, request).await
}

/// Makes a request that may have to send this many bytes.
async fn call_with<T>(
    what: &str,
    bytes: usize,
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T, Error> {
    let timeout = CALL_TIMEOUT + Duration::from_millis(bytes as u64 / BYTES_PER_MS_MIN);
    let why = match tokio::time::timeout(timeout, request).await {
        Ok(Ok(done)) => return Ok(done),
        Ok(Err(error)) => describe(&error),
        Err(_) => "no response in time; check the network and the server".to_owned(),
    };
    Err(Error::Bucket(format!("cannot {what} the archive: {why}")))
}

/// Describes an error without the body of the response, which may repeat a token of the request.
fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = || std::iter::successors(Some(error), |it| it.source());
    let root = causes().last().unwrap_or(error);
    let text: String =
        root.to_string().chars().filter(|it| !it.is_control()).take(QUOTED_CHARS_MAX).collect();
    let Some(request) = causes().find_map(|it| it.downcast_ref::<RetryError>()) else {
        return match root.downcast_ref::<std::io::Error>() {
            Some(_) if causes().any(<dyn std::error::Error>::is::<HttpError>) => text,
            Some(_) => {
                format!("{text}; check that its directory exists, and that this process may use it")
            }
            None => format!("{text}; {OPTIONS}"),
        };
    };
    let code = request.body().and_then(|body| body.split_once("<Code>")?.1.split_once('<'));
    let code: String =
        code.map_or("", |it| it.0).chars().filter(char::is_ascii_alphanumeric).take(64).collect();
    let code = if code.is_empty() { code } else { format!(" ({code})") };
    match request.status() {
        Some(status) if status.is_server_error() => {
            format!("the server has answered {status}{code}")
        }
        Some(status) if status.as_u16() == 404 => {
            format!("{status}{code}; check that the bucket exists")
        }
        Some(status) => format!("{status}{code}; {OPTIONS}"),
        // Only the text of this error has the address, which may be that of the service for instance roles.
        None if request.to_string().contains("169.254.169.254") => {
            "there are no credentials in the environment, and no instance role".to_owned()
        }
        None => format!(
            "{text}; check the network, the endpoint and the region, and SSL_CERT_FILE for a private authority"
        ),
    }
}

/// Turns a missing object into `None`.
async fn found<T>(
    request: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<Option<T>> {
    match request.await {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        other => other.map(Some),
    }
}

impl Bucket for Storage {
    async fn folders(&self) -> Result<Vec<String>, Error> {
        let listed = call("list", self.0.list_with_delimiter(None)).await?;
        Ok(listed.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    async fn list(&self, folder: &str, after: &str, last: Index) -> Result<Vec<Object>, Error> {
        let mut listing = self.0.list_with_offset(Some(&folder.into()), &after.into());
        let mut all = Vec::new();
        for _ in 0..LISTED_MAX {
            let Some(found) = call("list", listing.try_next()).await? else { return Ok(all) };
            let modified =
                Timestamp(found.last_modified.timestamp_millis().try_into().unwrap_or(0));
            let name = Name::parse(found.location.as_ref()).filter(|it| it.index <= last);
            all.extend(name.map(|name| Object { name, bytes: found.size, modified }));
        }
        Err(Error::Bucket(format!(
            "cannot list the archive: it has over {LISTED_MAX} objects; use a new path"
        )))
    }

    async fn read(&self, path: &str, range: Range<u64>) -> Result<Option<Bytes>, Error> {
        let bytes = (range.end - range.start) as usize;
        let read = call_with("read", bytes, found(self.0.get_range(&path.into(), range))).await;
        read.map_err(|why| {
            Error::Bucket(format!(
                "{why}. If only the object {path} keeps failing, move it out of the archive"
            ))
        })
    }

    async fn put(
        &self,
        path: &str,
        mut next: impl AsyncFnMut() -> Result<Option<Bytes>, Error>,
    ) -> Result<(), Error> {
        let mut writer = BufWriter::with_capacity(Arc::clone(&self.0), path.into(), PART_BYTES)
            .with_max_concurrency(1);
        let written = async {
            let mut unsent = 0;
            while let Some(bytes) = next().await? {
                // A long block adds several parts at once, for which the next call waits.
                unsent = unsent.min(2 * PART_BYTES) + bytes.len();
                call_with("write to", unsent, writer.put(bytes)).await?;
            }
            let finish = async {
                let source = writer.shutdown().await.map_err(std::io::Error::into_inner);
                source.map_err(|it| object_store::Error::Generic {
                    store: "",
                    source: it.unwrap_or_else(|| "the upload has failed".into()),
                })
            };
            call_with("write to", unsent, finish).await
        }
        .await;
        if written.is_err() {
            // If this fails too, the bucket's rule for incomplete uploads removes the parts.
            drop(call("write to", writer.abort()).await);
        }
        written
    }

    async fn delete(&self, path: &str) -> Result<(), Error> {
        call("delete from", found(self.0.delete(&path.into()))).await.map(drop)
    }
}
