//! Answers dry-run requests, which preview a drain without starting it.

use mtxfleet_drain::{Action, Drain, Observation};
use mtxfleet_wire::{DrainOrder, DrainOutlook, DrainRefusal, DrainView, Role};

use super::OwnDrain;
use crate::View;
use crate::cameras::readers::readers_through;

impl OwnDrain {
    /// Previews a drain by running the first step of a temporary state machine on the current observation. The registry
    /// is not asked, because admission would occupy a drain slot.
    pub(crate) fn rehearse(
        &self,
        order: &DrainOrder,
        seen: &Observation,
        view: View<'_>,
    ) -> Result<DrainView, DrainRefusal> {
        if let Some(refusal) = self.refuses(order, view) {
            return Err(refusal);
        }
        let settings = &view.settings.drain;
        let hurried = order.within().map(|left| settings.within(left, view.role() == Role::Ingestion));
        let settings = hurried.unwrap_or_else(|| settings.clone());
        let order = Self::order_of(order.clone(), true, None, view);
        let (mut drain, _) = Drain::begin(order, settings.clone(), view.now.mono, view.now.wall);
        let notified = drain.observe(seen).into_iter().filter_map(|action| match action {
            Action::Notify(legs) => Some(legs),
            _ => None,
        });
        let outlook = DrainOutlook {
            legs: notified.flatten().collect(),
            readers: seen.readers.len() as u32,
            readers_elsewhere: seen.ingestion.as_ref().map_or(0, |side| readers_through(view, &side.cameras)),
            viewer_window: settings.viewer_window.as_secs_f64(),
        };
        Ok(DrainView { phase: None, outlook: Some(outlook), ..drain.view(view.now.mono) })
    }
}
