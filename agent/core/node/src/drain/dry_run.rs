//! Answers dry-run requests, which preview a drain without starting it.

use mtxfleet_drain::{Action, Drain, Observation};
use mtxfleet_wire::{DrainCommand, DrainPreview, DrainRefusal, DrainView, Role};

use super::OwnDrain;
use crate::View;
use crate::cameras::Cameras;
use crate::cameras::readers::readers_through;

impl OwnDrain {
    /// Previews a drain by running the first step of a temporary drain state machine. Redis is not
    /// asked for admission, because it would then count the node as draining.
    pub(crate) fn dry_run(
        &self,
        order: &DrainCommand,
        seen: &Observation,
        cameras: &Cameras,
        view: View<'_>,
    ) -> Result<DrainView, DrainRefusal> {
        if let Some(refusal) = self.refuses(order, view) {
            return Err(refusal);
        }
        let settings = &view.settings.drain;
        let shortened = order
            .within()
            .map(|left| settings.within(left, view.role() == Role::Ingestion));
        let settings = shortened.unwrap_or_else(|| settings.clone());
        let order = Self::build_command(order.clone(), true, None, view);
        let (mut drain, _) = Drain::begin(order, settings.clone(), view.now.mono, view.now.wall);
        let notified = drain
            .observe(seen)
            .into_iter()
            .filter_map(|action| match action {
                Action::Notify(legs) => Some(legs),
                _ => None,
            });

        let own_cameras = seen.ingestion.iter().flat_map(|side| &side.cameras);
        let preview = DrainPreview {
            legs: notified.flatten().collect(),
            readers: seen.readers.len() as u32,
            readers_elsewhere: seen
                .ingestion
                .as_ref()
                .map_or(0, |side| readers_through(view, &side.cameras)),
            pinned: own_cameras
                .clone()
                .filter(|camera| camera.is_pinned)
                .map(|camera| camera.stream.clone())
                .collect(),
            single_connection: own_cameras
                .filter(|camera| cameras.has_single_connection(&camera.stream))
                .map(|camera| camera.stream.clone())
                .collect(),
            viewer_window: settings.viewer_window.as_secs_f64(),
        };
        Ok(DrainView {
            phase: None,
            outlook: Some(preview),
            ..drain.view(view.now.mono)
        })
    }
}
