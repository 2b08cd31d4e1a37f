//! Formats the health summary that `mtxfleet status` prints first.

use mtxfleet_wire::{HealthView, Problem, Subject};

/// Returns the summary line, followed by each problem with its meaning and remedy.
pub fn render(view: &HealthView) -> String {
    let mut text = format!("{}\n", view.summary);
    for problem in &view.problems {
        let subjects: Vec<String> = problem.concerns.iter().map(Subject::to_string).collect();
        let more = match problem.more {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let Problem {
            severity,
            problem,
            explanation: means,
            remedy: helps,
            ..
        } = problem;

        text += &format!(
            "\n\
             {severity:<8}  {problem}: {}{more}\n          {means}\n          Next step: {helps}\n",
            subjects.join(", ")
        );
    }

    text
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{NodeId, SCHEMA, Severity, UnixMillis};

    use super::*;

    fn view(problems: Vec<Problem>) -> HealthView {
        HealthView {
            schema: SCHEMA,
            cluster: "main".to_owned(),
            seen_by: NodeId::new("d1").expect("valid"),
            at: UnixMillis(1),
            healthy: problems.is_empty(),
            summary: if problems.is_empty() {
                "All well."
            } else {
                "Problems found: 1 critical."
            }
            .to_owned(),
            problems,
        }
    }

    #[test]
    fn healthy_is_one_line_and_problems_show_subject_meaning_and_remedy() {
        assert_eq!(render(&view(Vec::new())), "All well.\n");
        let concerns = (1..=7)
            .map(|n| Subject {
                name: format!("cam{n}"),
                why: String::new(),
            })
            .collect();
        let problem = Problem {
            problem: "camera_gone".to_owned(),
            severity: Severity::Critical,
            concerns,
            more: 3,
            explanation: "No node has the camera.".to_owned(),
            remedy: "mtxfleet streams".to_owned(),
            since: UnixMillis(1),
        };

        let expected = "Problems found: 1 critical.\n\n\
                        critical  camera_gone: cam1, cam2, cam3, cam4, cam5, cam6, cam7 and 3 more\n          \
                        No node has the camera.\n          Next step: mtxfleet streams\n";
        assert_eq!(render(&view(vec![problem])), expected);
    }
}
