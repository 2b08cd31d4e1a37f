//! Implements the AWS Query protocol for the model. Requests are form fields and responses are XML.

mod autoscaling;
mod balancing;
mod parameters;
mod xml;

use std::collections::BTreeMap;

use super::calls::{Call, Outcome};
use super::cloud::Cloud;
use super::faults::Fault;
use super::refusal::AwsError;
use super::signature::{Authorization, Signable};
use parameters::Parameters;
use xml::Xml;

/// The status and body of a response. `None` means that the call was executed but its response is
/// lost.
pub type Answer = Option<(u16, String)>;

/// The AWS service, identified by the `Version` parameter of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Service {
    AutoScaling,
    Balancing,
}

impl Service {
    const fn namespace(self) -> &'static str {
        match self {
            Self::AutoScaling => "http://autoscaling.amazonaws.com/doc/2011-01-01/",
            Self::Balancing => "http://elasticloadbalancing.amazonaws.com/doc/2015-12-01/",
        }
    }

    /// Returns the name used in signatures and IAM permissions.
    const fn name(self) -> &'static str {
        match self {
            Self::AutoScaling => "autoscaling",
            Self::Balancing => "elasticloadbalancing",
        }
    }
}

impl Cloud {
    /// Authenticates and executes one call, records it in the call log, and returns the response.
    pub fn answer(&mut self, signed: &Signable<'_>) -> Answer {
        let parameters = Parameters::parse(signed.query, signed.body);
        let action = parameters.optional("Action").unwrap_or_default().to_owned();
        let mut caller = None;
        let mut lost = false;
        let answer = self.execute(signed, &parameters, &action, &mut caller, &mut lost);
        let outcome = match &answer {
            Ok(_) if lost => Outcome::AnswerLost,
            Ok(_) => Outcome::Done,
            Err(refusal) => Outcome::Refused(refusal.code),
        };
        let parameters: BTreeMap<String, String> = parameters.all();
        self.calls.push(Call {
            at: self.now(),
            action,
            caller,
            parameters,
            outcome,
        });

        match answer {
            Ok(_) if lost => None,
            Ok(body) => Some((200, body)),
            Err(refusal) => Some((refusal.status, self.error(&refusal))),
        }
    }

    fn execute(
        &mut self,
        signed: &Signable<'_>,
        parameters: &Parameters,
        action: &str,
        caller: &mut Option<String>,
        lost: &mut bool,
    ) -> Result<String, AwsError> {
        let authorization = Authorization::parse(signed.headers)?;
        let token = signed
            .headers
            .get("x-amz-security-token")
            .map(String::as_str);
        let (whose, secret) = self.keys.check(authorization.key_id, token, self.now())?;
        authorization.check(signed, &secret)?;
        *caller = whose;

        let service = match parameters.required("Version")? {
            "2011-01-01" => Service::AutoScaling,
            "2015-12-01" => Service::Balancing,
            other => {
                let message = format!("Could not find operation {action} for version {other}");
                return Err(AwsError::new(400, "InvalidAction", message));
            }
        };
        if !authorization
            .scope
            .split('/')
            .any(|part| part == service.name())
        {
            let message = format!(
                "Credential should be scoped to correct service: '{}'.",
                service.name()
            );
            return Err(AwsError::new(403, "SignatureDoesNotMatch", message));
        }

        self.check_permission(service, action, caller.as_deref())?;
        let fault = self.faults.take_fault(action);
        if let Some(refusal) = fault.and_then(Fault::refusal) {
            return Err(refusal);
        }

        let mut result = Xml::default();
        match service {
            Service::AutoScaling => self.auto_scaling(action, parameters, &mut result)?,
            Service::Balancing => self.balancing(action, parameters, &mut result)?,
        }

        self.settle();
        *lost = fault == Some(Fault::LostAnswer);
        let id = self.ids.token();
        Ok(Xml::response(service.namespace(), action, &result, &id))
    }

    /// Checks IAM permissions. The instance role may do everything except the actions in
    /// `Faults::denied`.
    fn check_permission(
        &self,
        service: Service,
        action: &str,
        caller: Option<&str>,
    ) -> Result<(), AwsError> {
        let (Some(instance), true) = (caller, self.faults.denied.contains(action)) else {
            return Ok(());
        };
        let account = super::ACCOUNT;
        let role = super::metadata::ROLE;
        let permission = format!("{}:{action}", service.name());
        let message = format!(
            "User: arn:aws:sts::{account}:assumed-role/{role}/{instance} is not authorized to \
             perform: {permission} because no identity-based policy allows the {permission} \
             action"
        );
        Err(AwsError::new(403, "AccessDenied", message))
    }

    fn error(&mut self, refusal: &AwsError) -> String {
        let id = self.ids.token();
        Xml::error(refusal.status < 500, refusal.code, &refusal.message, &id)
    }
}

/// Returns the error with which both services reject an unknown action.
fn unknown_action<T>(action: &str) -> Result<T, AwsError> {
    Err(AwsError::new(
        400,
        "InvalidAction",
        format!("The action {action} is not valid for this web service."),
    ))
}
