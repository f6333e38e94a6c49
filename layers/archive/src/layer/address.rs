//! The address of an archive.

use std::fmt;
use std::str::FromStr;

use quorate_protocol::ids::ClusterId;

/// The kind of an object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scheme {
    S3,
    Google,
    Azure,
    File,
}

const SCHEMES: [(&str, Scheme); 4] = [
    ("s3://", Scheme::S3),
    ("gs://", Scheme::Google),
    ("az://", Scheme::Azure),
    ("file://", Scheme::File),
];

/// An address such as `s3://bucket/path`, which may end with the folder of one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    pub(super) scheme: Scheme,
    /// Empty for a directory.
    pub(super) bucket: String,
    /// Without a slash at either end.
    pub(super) path: String,
    pub cluster: Option<ClusterId>,
}

impl Address {
    /// Returns whether an argument is meant as an archive, and not as a file or a machine.
    #[must_use]
    pub fn is_meant(text: &str) -> bool {
        text.split_once(":/")
            .is_some_and(|(scheme, _)| scheme.chars().all(|it| it.is_ascii_alphanumeric()))
    }

    /// Returns the address of one cluster's folder in this archive.
    #[must_use]
    pub fn of(&self, cluster: ClusterId) -> Self {
        Self { cluster: Some(cluster), ..self.clone() }
    }
}

impl FromStr for Address {
    type Err = &'static str;

    /// The error does not repeat the text, which may contain a secret.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let form = "the address of an archive is s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or \
            file:///DIRECTORY";
        let mut known =
            SCHEMES.iter().filter_map(|(prefix, it)| Some((*it, text.strip_prefix(prefix)?)));
        let (scheme, rest) = known.next().ok_or(form)?;
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.contains(['@', ':']) || rest.contains('?') {
            return Err(
                "the address of an archive has no credentials, port or options; set them in the \
                environment, as in AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL",
            );
        }
        let mut parts: Vec<_> = path.split('/').filter(|part| !part.is_empty()).collect();
        let is_valid = bucket.is_empty() == (scheme == Scheme::File)
            && bucket.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it))
            && !path.contains(char::is_control)
            && !parts.iter().any(|part| matches!(*part, "." | ".."));
        if !is_valid {
            return Err(form);
        }
        let as_cluster =
            |part: &&str| part.parse().ok().filter(|it: &ClusterId| it.to_string() == *part);
        let cluster = parts.last().and_then(as_cluster);
        parts.truncate(parts.len() - usize::from(cluster.is_some()));
        Ok(Self { scheme, bucket: bucket.to_owned(), path: parts.join("/"), cluster })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (prefix, _) =
            SCHEMES.iter().find(|(_, it)| *it == self.scheme).expect("all are listed");
        write!(f, "{prefix}{}", self.bucket)?;
        let cluster = self.cluster.map(|it| it.to_string()).unwrap_or_default();
        [&self.path, &cluster]
            .iter()
            .filter(|it| !it.is_empty())
            .try_for_each(|it| write!(f, "/{it}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_one_form() {
        let folder = format!("s3://b/prod/{}", ClusterId(7));
        for (text, shown) in [
            ("s3://b", "s3://b"),
            ("s3://b//prod/", "s3://b/prod"),
            ("file:///mnt/a b/", "file:///mnt/a b"),
            (&folder, &folder),
        ] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), shown);
        }
        assert_eq!(folder.parse(), Ok("s3://b/prod".parse::<Address>().unwrap().of(ClusterId(7))));
    }

    #[test]
    fn other_addresses_are_refused() {
        for text in
            ["/mnt/a", "s3://", "file://mnt/a", "s3://id:secret@b/p", "s3://b/p?x=1", "s3://b/../p"]
        {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }
}
