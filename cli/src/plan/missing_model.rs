//! Warns about a NimsForest that would ask Anthropic for its default model, which is retired.

use forest_core::signed_document::ForestDocument;

use crate::plan::Planner;

impl Planner<'_> {
    /// Warns of a key without a model if the plan changes NimsForest's variables or files.
    pub(super) fn warn_of_missing_model(&mut self) {
        let before = &self.observed.document;
        let after = &self.target.document;
        let is_unchanged = before.env == after.env && before.engine_files == after.engine_files;
        if is_unchanged || !self.targets_nimsforest() || !lacks_model(after) {
            return;
        }

        self.plan.summary.warnings.push(
            "ANTHROPIC_API_KEY is set without ANTHROPIC_MODEL, so NimsForest asks for a retired model and its nims get no \
             answer; pass ANTHROPIC_MODEL as well, with a current model that does not think by default, such as \
             claude-haiku-4-5-20251001"
                .to_owned(),
        );
    }
}

fn lacks_model(document: &ForestDocument) -> bool {
    document.has_engine_variable("ANTHROPIC_API_KEY") && !document.has_engine_variable("ANTHROPIC_MODEL")
}

#[cfg(test)]
mod tests {
    use forest_basics::binary::EngineKind;
    use forest_core::signed_document::EngineVariable;

    use crate::plan::tests::model::ModelForest;
    use crate::plan::{Target, plan};

    #[test]
    fn plan_warns_of_a_key_without_a_model_for_nimsforest() {
        for (kind, names, warns) in [
            (EngineKind::Nimsforest, &["ANTHROPIC_API_KEY"][..], true),
            (EngineKind::Nimsforest, &["ANTHROPIC_API_KEY", "ANTHROPIC_MODEL"], false),
            (EngineKind::Nimsforest, &["OPENAI_API_KEY"], false),
            (EngineKind::NatsServer, &["ANTHROPIC_API_KEY"], false),
        ] {
            let mut observed = ModelForest::of(1).observe();
            observed.document.spec.engine.kind = Some(kind);
            let mut target = Target::new(&observed);
            for name in names {
                target.document.env.insert((*name).to_owned(), EngineVariable::Set("canary".into()));
            }

            let warnings = plan(&target, &observed).unwrap().summary.warnings;

            assert_eq!(warnings.concat().contains("ANTHROPIC_MODEL"), warns, "{kind:?} {names:?}");
        }
    }
}
