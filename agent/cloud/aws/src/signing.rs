//! Signs requests with AWS Signature Version 4, for the calls that this crate makes without an SDK.

use std::time::{Duration, UNIX_EPOCH};

use aws_sdk_autoscaling::config::Credentials;
use aws_sigv4::http_request::{
    PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest, SigningSettings,
    UriPathNormalizationMode, sign,
};
use aws_sigv4::sign::v4;
use mtxfleet_wire::UnixMillis;
use reqwest::{Client, Method, RequestBuilder};

pub(crate) struct Signer<'a> {
    pub credentials: Credentials,
    pub region: &'a str,
    /// The service name used in the signature's scope.
    pub service: &'a str,
    pub now: UnixMillis,
}

impl Signer<'_> {
    /// Builds a signed request with `headers` but does not attach the body. Pass `None` as `body`
    /// for an unsigned payload.
    pub(crate) fn request(
        self,
        client: &Client,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: Option<&str>,
    ) -> Result<RequestBuilder, String> {
        let mut settings = SigningSettings::default();
        if body.is_none() {
            // These are the signing settings that S3 requires.
            settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
            settings.percent_encoding_mode = PercentEncodingMode::Single;
            settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
        }

        let identity = self.credentials.into();
        let time = UNIX_EPOCH + Duration::from_millis(self.now.0);
        let parameters = v4::SigningParams::builder()
            .identity(&identity)
            .region(self.region)
            .name(self.service)
            .time(time);
        let parameters = parameters
            .settings(settings)
            .build()
            .map_err(|error| error.to_string())?;
        let body = body.map_or(SignableBody::UnsignedPayload, |body| {
            SignableBody::Bytes(body.as_bytes())
        });
        let request = SignableRequest::new(method.as_str(), url, headers.iter().copied(), body);
        let signed = request
            .and_then(|request| sign(request, &parameters.into()))
            .map_err(|error| error.to_string())?;
        let (signature, _) = signed.into_parts();
        let headers = headers.iter().copied().chain(signature.headers());

        Ok(
            headers.fold(client.request(method, url), |request, (name, value)| {
                request.header(name, value)
            }),
        )
    }
}
