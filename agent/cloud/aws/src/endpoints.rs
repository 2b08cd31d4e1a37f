//! Chooses the URL of each AWS service from the configuration, the SDK's environment variables or
//! the real AWS address, in that order.
//!
//! **Tests never contact real AWS.** Cargo sets `MTXFLEET_ASKS_THIS_MACHINE_ONLY=true` for
//! everything that it runs in this workspace (`.cargo/config.toml`). With that variable, an
//! endpoint that is not configured or not on loopback is rejected before any client is created.
//! Operators can set `AWS_EC2_METADATA_DISABLED`, which does the same for the metadata service
//! only.

use url::{Host, Url};

/// The address of the instance metadata service, which is the same on every instance.
const METADATA: &str = "http://169.254.169.254";

/// The environment variable that restricts this project's tests to loopback endpoints.
const GUARD: &str = "MTXFLEET_ASKS_THIS_MACHINE_ONLY";
/// The standard AWS variable that disables the metadata service. It must not block other endpoints,
/// because machines outside AWS often set this variable and may still archive to S3.
const NO_METADATA: &str = "AWS_EC2_METADATA_DISABLED";
const METADATA_URL: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
const SERVICES_URL: &str = "AWS_ENDPOINT_URL";

/// The configured endpoint URLs. `None` means that an endpoint is not configured.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Endpoints {
    pub metadata: Option<Url>,
    pub autoscaling: Option<Url>,
    pub elb: Option<Url>,
    /// The URL for services that have no configuration key of their own.
    pub others: Option<Url>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    #[error("{0} is true and {1} is not configured, so the request would go to real AWS")]
    Real(&'static str, &'static str),
    #[error("{0} is true, but {1} is {2}, which is not on this machine")]
    Elsewhere(&'static str, &'static str, Url),
    #[error("the environment variable {0} is not a valid URL")]
    NoUrl(&'static str),
}

/// The validated endpoints. Only [`Endpoints::resolve`] creates this type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    pub(crate) metadata: String,
    /// The Auto Scaling URL, or `None` to let the SDK derive it from the region.
    pub(crate) autoscaling: Option<String>,
    pub(crate) elb: Option<String>,
    /// The URL for services that have no configuration key of their own.
    others: Option<String>,
}

impl Resolved {
    /// Returns the URL for a service without its own configuration key. `real` is the service's
    /// address at AWS.
    ///
    /// # Errors
    /// Returns [`EndpointError::Real`] if tests are restricted to loopback and no URL is
    /// configured.
    pub(crate) fn other(&self, real: &str) -> Result<String, EndpointError> {
        match &self.others {
            Some(url) => Ok(url.clone()),
            None if is_true(GUARD, process_env) => Err(EndpointError::Real(GUARD, SERVICES_URL)),
            None => Ok(real.to_owned()),
        }
    }
}

impl Endpoints {
    /// Applies the environment variables and validates the endpoints.
    ///
    /// # Errors
    /// Returns an [`EndpointError`] without sending any request.
    pub fn resolve(self) -> Result<Resolved, EndpointError> {
        self.resolve_by(process_env)
    }

    fn resolve_by(
        self,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Resolved, EndpointError> {
        let set = |name| match variable(name).filter(|value| !value.is_empty()) {
            Some(value) => Url::parse(&value)
                .map(Some)
                .map_err(|_| EndpointError::NoUrl(name)),
            None => Ok(None),
        };
        let metadata_url = set(METADATA_URL)?;
        let services_url = set(SERVICES_URL)?;
        let guard = is_true(GUARD, &variable).then_some(GUARD);
        let no_metadata = guard.or(is_true(NO_METADATA, &variable).then_some(NO_METADATA));
        let checked_by = |guard: Option<&'static str>, key, url: Option<Url>| match (guard, url) {
            (Some(guard), None) => Err(EndpointError::Real(guard, key)),
            (Some(guard), Some(url)) if !is_loopback(&url) => {
                Err(EndpointError::Elsewhere(guard, key, url))
            }
            (_, url) => Ok(url.map(|url| url.as_str().trim_end_matches('/').to_owned())),
        };

        let checked = |key, url| checked_by(guard, key, url);
        Ok(Resolved {
            metadata: checked_by(
                no_metadata,
                "cloud.aws.metadata_url",
                self.metadata.or(metadata_url),
            )?
            .unwrap_or_else(|| METADATA.to_owned()),
            autoscaling: checked(
                "cloud.aws.autoscaling_url",
                self.autoscaling.or_else(|| services_url.clone()),
            )?,
            elb: checked(
                "cloud.aws.elb_url",
                self.elb.or_else(|| services_url.clone()),
            )?,
            // Few callers use the AWS services that lack their own configuration key. A missing URL
            // for them is therefore an error only when one of them is called.
            others: match self.others.or(services_url) {
                Some(url) => checked(SERVICES_URL, Some(url))?,
                None => None,
            },
        })
    }
}

/// Validates an endpoint that is always configured, such as the archive URL.
///
/// # Errors
/// Fails if tests are restricted to loopback and the URL points elsewhere.
pub(crate) fn check(key: &'static str, url: &Url) -> Result<(), EndpointError> {
    check_by(key, url, process_env)
}

fn check_by(
    key: &'static str,
    url: &Url,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<(), EndpointError> {
    let is_refused = is_true(GUARD, variable) && !is_loopback(url);
    if is_refused {
        Err(EndpointError::Elsewhere(GUARD, key, url.clone()))
    } else {
        Ok(())
    }
}

fn process_env(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn is_true(name: &str, variable: impl Fn(&str) -> Option<String>) -> bool {
    variable(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(ip)) => ip.is_loopback(),
        Some(Host::Ipv6(ip)) => ip.is_loopback(),
        Some(Host::Domain(name)) => name == "localhost",
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> Option<Url> {
        Some(text.parse().expect("a URL"))
    }

    fn guarded(name: &str) -> Option<String> {
        (name == GUARD).then(|| "true".to_owned())
    }

    fn off_aws(name: &str) -> Option<String> {
        (name == NO_METADATA).then(|| "true".to_owned())
    }

    #[test]
    fn guard_rejects_missing_and_remote_endpoints() {
        let all = Endpoints {
            metadata: url("http://127.0.0.1:1/"),
            autoscaling: url("http://127.0.0.1:2"),
            elb: url("http://[::1]:3"),
            others: None,
        };
        let resolved = all
            .clone()
            .resolve_by(guarded)
            .expect("all on this machine");
        assert_eq!(resolved.metadata, "http://127.0.0.1:1");

        for incomplete in [
            Endpoints::default(),
            Endpoints {
                metadata: None,
                ..all.clone()
            },
            Endpoints {
                autoscaling: None,
                ..all.clone()
            },
            Endpoints {
                elb: None,
                ..all.clone()
            },
        ] {
            assert!(matches!(
                incomplete.resolve_by(guarded),
                Err(EndpointError::Real(GUARD, _))
            ));
        }

        assert_eq!(
            resolved.other("https://secretsmanager.example/"),
            Err(EndpointError::Real(GUARD, SERVICES_URL))
        );

        for real in [
            METADATA,
            "http://[fd00:ec2::254]",
            "https://autoscaling.example",
        ] {
            let named = Endpoints {
                metadata: url(real),
                ..all.clone()
            };
            assert!(
                matches!(
                    named.resolve_by(guarded),
                    Err(EndpointError::Elsewhere(GUARD, ..))
                ),
                "{real}"
            );
        }
    }

    #[test]
    fn disabling_metadata_still_allows_remote_services() {
        let elsewhere = || url("https://storage.example/recordings");
        assert_eq!(
            check_by("archive.url", &elsewhere().expect("given"), off_aws),
            Ok(())
        );

        let named = Endpoints {
            metadata: url("http://127.0.0.1:1"),
            elb: elsewhere(),
            ..Endpoints::default()
        };
        let resolved = named
            .clone()
            .resolve_by(off_aws)
            .expect("the real metadata service is not used");
        assert_eq!(
            (resolved.metadata.as_str(), resolved.autoscaling),
            ("http://127.0.0.1:1", None)
        );

        let unnamed = Endpoints {
            metadata: None,
            ..named
        }
        .resolve_by(off_aws);
        assert_eq!(
            unnamed,
            Err(EndpointError::Real(NO_METADATA, "cloud.aws.metadata_url"))
        );
    }

    #[test]
    fn cargo_enables_the_guard_for_all_tests() {
        assert!(matches!(
            Endpoints::default().resolve(),
            Err(EndpointError::Real(GUARD, _))
        ));
    }

    #[test]
    fn sdk_variables_fill_in_unconfigured_endpoints() {
        let variable = |name: &str| match name {
            METADATA_URL => Some("http://127.0.0.1:1".to_owned()),
            SERVICES_URL => Some("http://127.0.0.1:2".to_owned()),
            _ => None,
        };
        let configured = Endpoints {
            elb: url("http://127.0.0.1:3"),
            ..Endpoints::default()
        };
        let resolved = configured.resolve_by(variable).expect("valid");
        let expected = (
            "http://127.0.0.1:1",
            Some("http://127.0.0.1:2"),
            Some("http://127.0.0.1:3"),
        );

        assert_eq!(
            (
                resolved.metadata.as_str(),
                resolved.autoscaling.as_deref(),
                resolved.elb.as_deref()
            ),
            expected
        );

        let nonsense = Endpoints::default()
            .resolve_by(|name| (name == SERVICES_URL).then(|| "nowhere".to_owned()));
        assert_eq!(nonsense, Err(EndpointError::NoUrl(SERVICES_URL)));
    }
}
