"""Deliberate faults in the privacy, security and durability code, each with the test that must notice it.

``make test-mutations`` runs this file. It applies each fault to a copy of the checkout and runs that test. Functions
and tests are found by name, so they can move without a change here.
"""

import argparse
import ast
import os
import queue
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from xml.etree import ElementTree

import fork_server
from changes import git
from progress import Progress

ROOT = Path(__file__).resolve().parents[2]
# Imported once for all runs of pytest. foedus is not among them, because each run must import its own fault.
LIBRARIES = ("dp_accounting", "grpc", "pandas", "pydantic", "torch._dynamo")
NOT_SOURCE = ("benchmarks", "build", "deploy", "dist", "docs", "tests")
PROGRESS = Path("build/progress/mutations.jsonl")


@dataclass(frozen=True)
class Mutation:
    """A fault, and the test that must fail with it.

    Attributes:
        function: A unique end of the function's dotted name, such as ``Ledger.charge`` or ``signing.verify``.
        test: The unique name of a test function.
        old: Code of the function, as ``ast.unparse`` formats it. If empty, the function does nothing and returns None.
        new: The replacement of every occurrence of ``old``.
    """

    function: str
    test: str
    old: str = ""
    new: str = ""


MUTATIONS = {
    "any-peer-names-the-caller": Mutation(
        "relay.find_caller", "test_only_the_ingress_can_name_the_caller", "address in network", "True"
    ),
    "infinity-in-the-audit-log": Mutation(
        "valid_json.dump_json", "test_the_audit_log_holds_only_valid_json", "repair_json(json", "(json"
    ),
    "tunnel-buffers-without-limit": Mutation(
        "pipe.pipe",
        "test_a_stalled_receiver_stops_the_sender_and_then_loses_its_connection",
        "await writer.drain()",
        "pass",
    ),
    "loss-that-is-no-mean-trains": Mutation(
        "batch_effects._reads_same_outputs", "test_a_loss_that_is_no_mean_over_examples_is_a_fault"
    ),
    "harmful-padding-trains": Mutation(
        "batch_effects._measure_lost_gain",
        "test_padding_is_a_fault_only_if_it_harms_the_trained_model",
        "padded - alone",
        "0",
    ),
    "code-widens-the-scale": Mutation(
        "histograms._limit_outliers", "test_codes_for_missing_values_are_no_mode", "_SINGLE", "1000"
    ),
    "page-shows-unsigned-names": Mutation(
        "members.save_members",
        "test_only_current_signed_names_are_shown_and_they_change_no_digest",
        "not members.is_signed_by(",
        "False and members.is_signed_by(",
    ),
    "sites-risks-unchecked": Mutation(
        "assess_counts", "test_a_site_with_wrong_risks_is_named", "len(pooled.risk_curves) == 1", "False"
    ),
    "clipped-mean-has-the-plain-name": Mutation(
        "add_means", "test_the_intervals_of_a_regression", "name_clipped(name)", "name"
    ),
    "padded-codes-merge": Mutation("_refuse_padded_codes", "test_codes_that_are_all_numbers_need_a_type"),
    "century-is-guessed": Mutation(
        "convert_dates", "test_a_birth_is_not_moved_to_the_future", "re.search('%[yx]', date_format)", "False"
    ),
    "verdict-hides-its-gaps": Mutation(
        "describe_unchecked",
        "test_without_counts_the_verdict_says_what_it_could_not_check",
        "'skill' not in performance",
        "False",
    ),
    "outage-not-awaited": Mutation("OutageWait.wait", "test_an_outage_leaves_each_record_counted_once"),
    "corrupt-record-delays": Mutation(
        "outage._is_gone", "test_a_corrupt_record_causes_no_delay", "return False", "continue"
    ),
    "copies-of-an-outage-cached": Mutation(
        "CopyFinder.__call__",
        "test_an_outage_leaves_each_record_counted_once",
        "_probe(examples, check, rule) == probes",
        "True",
    ),
    "expressions-without-consent": Mutation(
        "QueryPolicy._check_expressions",
        "test_exact_expressions_need_consent_and_allowed_inputs",
        "not query.has_expressions",
        "True",
    ),
    "metrics-from-exact-buffers": Mutation(
        "PrivacyBudgets.require_private_buffers",
        "test_a_budget_refuses_metrics_from_buffers_that_distributed_dp_leaves_exact",
    ),
    "histograms-without-bound": Mutation(
        "torch_columns._release",
        "test_a_person_changes_the_sum_by_at_most_one_and_gets_the_charged_noise",
        "_normalise(",
        "(",
    ),
    "histograms-without-noise": Mutation(
        "torch_columns._add_noise",
        "test_a_person_changes_the_sum_by_at_most_one_and_gets_the_charged_noise",
        "noisy_FH.numpy()",
        "sum_FH",
    ),
    "scales-carry-state": Mutation(
        "ScaleReader.compute_loss",
        "test_one_record_moves_the_histograms_by_at_most_one",
        "self._state.restore()",
        "pass",
    ),
    "rescaled-warm-start": Mutation(
        "scaling._choose_scales", "test_a_warm_start_keeps_its_weights", "not is_new_layer(layer, views)", "False"
    ),
    "unnormalized-batch-norm": Mutation(
        "describe_batch_norm", "test_a_needed_batch_norm_is_refused_with_its_replacement", "size > LARGEST", "False"
    ),
    "formula-evades-cell-size": Mutation("derived.list_formulas", "test_min_cell_size_rules_out_a_formula"),
    "similar-subgroups": Mutation("flow_checks.check_flow", "test_subgroups_that_differ_by_one_person_are_refused"),
    "small-subgroup-difference": Mutation(
        "selection.measure_request", "test_subgroups_that_differ_by_one_person_are_refused", "cells=cells, ", ""
    ),
    "unaccounted-flow": Mutation(
        "FlowCounters.extend_shape",
        "test_one_person_changes_a_noisy_flow_within_its_sensitivity",
        "math.hypot(own.l2, weight)",
        "own.l2",
    ),
    "rows-in-noisy-flow": Mutation(
        "FlowCounters._list_weights",
        "test_one_person_changes_a_noisy_flow_within_its_sensitivity",
        "not self.noise_multiplier",
        "True",
    ),
    "unnamed-event": Mutation("submission._require_event", "test_the_event_is_named"),
    "unchecked-expression": Mutation(
        "derived._check_expression", "test_a_wrong_condition_is_refused_before_any_record_is_read"
    ),
    "onnx-not-verified": Mutation("verification.verify_graph", "test_an_onnx_graph_with_other_outputs_leaves_no_file"),
    "unlimited-gossip-evaluations": Mutation(
        "has_evaluation_left",
        "test_repeated_merges_add_no_evaluation_and_leave_one_for_the_final_model",
        "num_charged <",
        "0 <",
    ),
    "site-name-as-server-name": Mutation(
        "list_server_names",
        "test_only_a_host_name_that_no_site_can_hold_is_sent",
        "host.endswith(PEER_SUFFIX)",
        "False",
    ),
    "unbounded-replay-buffer": Mutation(
        "ReplayBuffer.has_room", "test_withheld_acknowledgements_stop_the_sender_at_the_window", "WINDOW_BYTES", "1e99"
    ),
    "forged-acknowledgement": Mutation(
        "ReplayBuffer._acknowledge",
        "test_a_packet_with_impossible_numbers_is_refused",
        "self._num_acknowledged <= count <= num_sent",
        "True",
    ),
    "restarted-member-rejoins": Mutation(
        "RunningJob.attach",
        "test_a_restarted_member_cannot_rejoin_its_job",
        "member.instance not in (None, instance)",
        "False",
    ),
    "endless-reconnection": Mutation("jobs.drop_disconnected", "test_only_a_member_that_stays_disconnected_is_absent"),
    "replaced-link-keeps-frames": Mutation(
        "RunningJob._replace_pipe", "test_a_replaced_link_breaks_at_the_peer_and_keeps_no_frames", ".abort(", ".close("
    ),
    "unattested-calls": Mutation(
        "AccessControl.require_attestation", "test_an_unattested_site_may_only_enrol_and_attest", "gate is None", "True"
    ),
    "reusable-challenge": Mutation("AttestationGate.finish", "test_a_replayed_quote_is_refused", ".pop(", ".get("),
    "quote-without-site-key": Mutation(
        "compute_qualifying_data", "test_the_quote_of_another_site_is_refused", " key_sha256, sorted", " sorted"
    ),
    "unsigned-quote": Mutation("structures.verify_signature", "test_another_boot_is_refused_whatever_the_site_reports"),
    "unknown-tpm-root": Mutation(
        "chain._has_issued",
        "test_a_root_with_the_trusted_name_but_another_key_is_unknown",
        "certificate.verify_directly_issued_by(issuer)",
        "pass",
    ),
    "unsigned-repaired-certificate": Mutation(
        "chain._verify_repaired", "test_every_byte_of_a_repaired_certificate_is_authenticated"
    ),
    "gather-ignores-custom-access": Mutation(
        "stacking._gather_columns",
        "test_custom_code_and_unequal_examples_do_not_affect_other_examples",
        "_reads_like(",
        "isinstance(",
    ),
    "endorsement-key-outside-a-tpm": Mutation(
        "chain.read_endorsement_key",
        "test_without_an_extended_usage_an_endorsement_certificate_must_name_a_tpm",
        " and _names_tpm(certificate)",
        "",
    ),
    "unrestricted-attestation-key": Mutation(
        "parse_restricted_key",
        "test_a_key_that_could_sign_a_forged_quote_gets_no_challenge",
        "not attributes >> bit & 1",
        "False",
    ),
    "forged-sum-decrypted": Mutation(
        "key_holder.decrypt_model",
        "test_anything_but_the_sum_is_refused_before_decryption",
        "not projection.is_sum_of(read_tags(path, header.num_sites))",
        "False",
    ),
    "run-key-from-the-server": Mutation(
        "intake._attribute", "test_a_site_takes_no_key_from_the_server", "if who.verified:", "if True:"
    ),
    "encrypted-run-follows-unsigned-plan": Mutation(
        "gate._find_signed",
        "test_the_server_gets_no_metrics_that_the_signed_plan_hides",
        "one.run == run and is_valid",
        "one.run == run",
    ),
    "run-key-sealed-to-forged-roster": Mutation(
        "submitter._fetch_verified_roster",
        "test_a_submitter_seals_no_key_to_a_roster_that_it_cannot_verify",
        "roster.verify(roster_key, federation=federation, at_least=0)",
        "pass",
    ),
    "chosen-codec-under-masks": Mutation(
        "encoding.find_compressor",
        "test_a_site_ignores_a_chosen_codec_under_secure_aggregation",
        "assignment.protection == 'none'",
        "True",
    ),
    "masks-ignore-ranges": Mutation(
        "vectors.apply_session_masks",
        "test_ranges_that_single_out_a_site_give_the_server_only_noise",
        "encode_ranges(ranges)",
        "b''",
    ),
    "adaptation-skips-match": Mutation(
        "averaging.average", "test_a_network_that_does_not_match_the_regression_is_not_used", "MAX_MISMATCH", "np.inf"
    ),
    "adaptation-writes-worse-model": Mutation("choice.find_objection", "test_a_clearly_worse_average_is_not_written"),
    "adaptation-flattens-risks": Mutation(
        "Regression.average", "test_a_site_with_few_cases_does_not_flatten_true_risks", "min(1,", "max(1,"
    ),
    "revoked-site-keeps-metrics": Mutation("Metrics.remove_site", "test_a_revoked_site_stays_forgotten"),
    "dpsgd-adapts-to-congestion": Mutation(
        "cluster.adapt_for_dpsgd", "test_dpsgd_neither_compresses_nor_adapts", "'compression': 'none', ", ""
    ),
    "truncated-transport-file": Mutation("StatisticalFile._check_end", "test_a_truncated_file_is_refused"),
    "report-overwrites-foreign-file": Mutation(
        "overwrite.draft_folder",
        "test_a_report_does_not_overwrite_a_foreign_file",
        "overwrite or name in listed",
        "True",
    ),
    "regression-shows-rare-terms": Mutation(
        "design.choose_design", "test_estimates_from_very_few_records_are_withheld", "frozenset(rare)", "frozenset()"
    ),
    "regression-counts-events-at-measurements": Mutation(
        "design.total_terms",
        "test_the_first_sum_hides_the_outcome_at_single_measurements",
        "has_event & (is_zero | is_one).all()",
        "has_event",
    ),
    "unmasked-vote": Mutation(
        "ranges.encode_vote",
        "test_the_server_learns_the_largest_exponents_and_not_how_many_sites_reach_them",
        "add=add, subtract=subtract",
        "add=(), subtract=()",
    ),
    "vote-among-stale": Mutation(
        "_handle_ready_list",
        "test_a_site_does_not_vote_among_sites_that_staleness_discounts",
        "member.policy.require_mixed(session, voters)",
        "pass",
    ),
    "withheld-ranges-accepted": Mutation(
        "_handle_ranges", "test_a_site_that_withholds_its_ranges_accepts_none", "if ranges and", "if False and"
    ),
    "vote-among-few": Mutation(
        "_handle_ready_list", "test_a_site_votes_once_and_only_among_enough_sites", "session.needed_survivors", "1"
    ),
    "study-signature-unchecked": Mutation(
        "attribution._check_signers",
        "test_the_server_cannot_move_or_alter_a_signature",
        "not signed.is_intact",
        "False",
    ),
    "signed-plan-not-compared": Mutation("list_unsigned_keys", "test_the_server_cannot_move_or_alter_a_signature"),
    "study-not-checked": Mutation("StudyGate.admit", "test_assignment_beyond_the_approved_plan_is_refused"),
    "trial-mark-changes": Mutation("_require_same_records", "test_the_server_cannot_change_whether_a_run_is_a_trial"),
    "trial-with-real-task": Mutation(
        "PrivacyBudgets.plan_use",
        "test_a_trial_run_gets_no_real_task_and_no_free_query",
        "task.is_trial != self.studies.is_trial(job.run)",
        "False",
    ),
    "trial-with-free-query": Mutation(
        "PrivacyBudgets.charge",
        "test_a_trial_run_gets_no_real_task_and_no_free_query",
        "use.purpose != 'answer'",
        "True",
    ),
    "trial-exceeds-its-plan": Mutation(
        "StudyGate._handle_excess", "test_a_trial_run_is_held_to_its_plan_under_any_policy", "history.is_trial", "False"
    ),
    "trial-selects-records": Mutation(
        "History.waives_approval",
        "test_parameters_that_could_select_records_need_an_approval",
        "not plan.training.parameters",
        "True",
    ),
    "trial-of-a-charged-run": Mutation(
        "PrivacyBudgets.select_records",
        "test_a_charged_run_does_not_become_a_trial_when_the_record_is_lost",
        "self.ledger.chain.entries().list_run_uses([run])",
        "False",
    ),
    "trial-with-real-lengths": Mutation(
        "_make_blank",
        "test_synthetic_records_have_only_the_shapes_that_most_records_share",
        "is_common(count, noise)",
        "True",
    ),
    "unverified-code-accepted": Mutation(
        "_may_bring_code", "test_the_server_cannot_substitute_code", "not proposal.is_signed", "False"
    ),
    "server-undoes-a-fix": Mutation(
        "_may_bring_code", "test_the_server_cannot_undo_a_fix", "one.signed_at <= proposal.signed_at", "True"
    ),
    "unseen-code-unpacked": Mutation(
        "decisions.require_unchanged", "test_an_approval_covers_only_the_version_that_was_shown"
    ),
    "other-entry-of-approved-code": Mutation(
        "TaskVersions.select", "test_no_code_runs_or_is_importable_before_its_approval", "version.key", "version.sha256"
    ),
    "altered-version-runs": Mutation(
        "snapshot._read_unpacked", "test_code_that_was_altered_on_disk_never_runs", "code.sha256 != sha256", "False"
    ),
    "source-leaves-its-folder": Mutation(
        "TaskSource._validate_files",
        "test_a_source_stays_in_its_folder_and_runs_as_shown",
        "not _PATH.fullmatch(name)",
        "False",
    ),
    "signer-of-the-code-hidden": Mutation(
        "proposed_code.attach_code",
        "test_the_server_cannot_hide_who_has_signed_the_code",
        "(*earlier, proposal)",
        "(proposal,)",
    ),
    "new-version-drops-the-person": Mutation(
        "person_check.check_same_person", "test_a_new_version_cannot_change_what_identifies_a_person"
    ),
    "study-code-unbound": Mutation("StudyGate.admit_code", "test_changed_code_needs_approval_again"),
    "study-share-ignored": Mutation("balance.require_share", "test_study_cannot_spend_more_than_its_share"),
    "upload-not-recorded": Mutation(
        "PrivacyBudgets.disclose_upload", "test_run_waits_for_approval_and_again_after_an_extension"
    ),
    "study-gate-skipped": Mutation(
        "SiteWorker.assign",
        "test_site_refuses_a_server_that_does_not_wait",
        "self._budgets.studies.admit(assignment)",
        "pass",
    ),
    "approval-covers-a-hidden-query": Mutation(
        "place_proposal",
        "test_query_cannot_hide_behind_a_plan_with_its_id",
        "_require_visible(history, proposal)",
        "pass",
    ),
    "decision-from-another-page": Mutation(
        "Guard._refuse", "test_only_the_dashboards_own_page_can_decide", "'origin' not in headers", "False"
    ),
    "evaluation-reads-training-records": Mutation(
        "JobExecutor.evaluate", "test_a_dataset_with_a_budget_is_always_evaluated_as_under_dp_sgd", " or has_budget"
    ),
    "dp-sgd-on-unchecked-draw": Mutation(
        "TaskData.training_batches",
        "test_dp_sgd_trains_on_the_set_that_the_ledger_has_checked",
        "self.task.train_data() if private else ",
    ),
    "training-on-unchecked-draw": Mutation(
        "JobExecutor._charge",
        "test_a_run_with_private_evaluation_trains_on_the_checked_set",
        "bool(use.split)",
        "False",
    ),
    "optimizer-state-without-consent": Mutation(
        "check_kept_optimizer", "test_strict_sites_must_consent_to_kept_optimizer_state"
    ),
    "statistics-without-noise": Mutation(
        "measurement.measure",
        "test_statistics_have_the_noise_that_was_charged",
        "deviation(event.noise_multiplier, 1.0, len(sum_S))",
        "deviation(event.noise_multiplier, 0.5, len(sum_S))",
    ),
    "unclipped-statistics": Mutation(
        "statistics._clip", "test_no_record_has_statistics_longer_than_one", "np.maximum(1.0, norm)", "1.0"
    ),
    "no-agreement-clipping": Mutation(
        "agreement._clip_groups",
        "test_the_norm_of_a_large_group_cannot_be_spent_on_a_small_one",
        "norms_GN > radii_G1",
        "False",
    ),
    "forgotten-scores": Mutation(
        "_weigh_groups", "test_forged_scores_remove_no_upload_and_lower_only_f", "dict(descriptor.scores)", "{}"
    ),
    "uncentred-uploads": Mutation(
        "undo_centres",
        "test_noise_is_the_same_in_every_coordinate_at_every_site_and_the_server_undoes_the_units",
        "tuning.centres.items()",
        "()",
    ),
    "segmentation-has-a-head": Mutation(
        "observation._find_other_heads", "test_head_is_the_only_last_layer", "== 1", ">= 1"
    ),
    "uncharged-statistics": Mutation(
        "AutomaticDpSgd.calibrate",
        "test_all_rounds_together_spend_the_target_epsilon",
        "measurements.get(round)",
        "None",
    ),
    "unscaled-groups": Mutation(
        "clip_factors",
        "test_groups_keep_the_bound_whatever_clip_norms_the_server_sends",
        "group.fraction / group.limit",
        "group.fraction",
    ),
    "underflowing-norms": Mutation(
        "bound_underflow",
        "test_gradients_with_an_underflowing_factor_stay_within_the_bound",
        "lost < _NEGLIGIBLE",
        "lost >= 0",
    ),
    "unclipped-counts": Mutation(
        "clip_counts",
        "test_no_example_moves_the_counts_by_more_than_the_sensitivity",
        "max(1.0, float(np.linalg.norm(weighted_K)) / limit)",
        "1.0",
    ),
    "counts-against-policy": Mutation(
        "Policy.allows_counts", "test_policy_withholds_the_counts_but_not_the_metrics", "protected or is_open", "True"
    ),
    "scan-sums-against-policy": Mutation(
        "Policy.choose_counts",
        "test_a_secure_site_sends_the_sums_of_a_segmentation_but_no_scores",
        "not is_restricted",
        "True",
    ),
    "unchecked-counts": Mutation("Counts.validate", "test_malformed_counts_leave_the_averages_and_name_the_site"),
    "cache-ignores-the-example": Mutation(
        "FrozenOutputs.fetch", "test_only_changed_records_are_encoded_again", "(scope or b'') + digest", "scope or b''"
    ),
    "cache-ignores-the-encoder": Mutation(
        "FrozenOutputs.identify", "test_a_changed_encoder_does_not_reuse_outputs", "self.parts.digest, ", ""
    ),
    "cache-stores-impure-calls": Mutation(
        "SkippingRecorder._dispatch", "test_an_encoder_with_a_side_effect_is_not_cached", "if is_random or", "if"
    ),
    "study-switches-to-the-head-late": Mutation(
        "_require_visible", "test_a_study_cannot_change_what_it_trains_after_a_result", "history.disclosures", "False"
    ),
    "cache-hides-reordered-rows": Mutation(
        "SkippingRecorder._dispatch", "test_rows_that_depend_on_their_batch_are_not_reused", "_REORDERS", "()"
    ),
    "cache-trusts-an-opaque-kernel": Mutation(
        "SkippingRecorder._dispatch",
        "test_a_kernel_that_the_recorder_cannot_see_turns_the_cache_off",
        "if is_opaque or",
        "if",
    ),
    "cache-follows-a-stale-course": Mutation(
        "CachedCalls._follow",
        "test_a_loss_without_a_graph_has_the_same_update_whatever_is_stored",
        "recorder.digest == course.digest",
        "True",
    ),
    "cache-repeats-a-part-of-a-private-pass": Mutation(
        "CachedCalls._follow",
        "test_an_example_whose_stored_call_is_stale_is_evaluated_from_the_start",
        "self._example is None",
        "True",
    ),
    "people-clipped-per-example": Mutation(
        "UnitClipper.add_gradients", "test_a_person_is_bounded_and_matches_reference", "self._sums is None", "True"
    ),
    "people-evaluated-per-example": Mutation(
        "evaluation.evaluate_units", "test_a_held_out_person_counts_once", "== 'person'", "== ''"
    ),
    "person-in-both-sets": Mutation(
        "disjoint.fingerprint_held_out",
        "test_a_person_in_both_sets_is_an_overlap_but_equal_values_are_none",
        "return ''",
        "pass",
    ),
    "mixed-privacy-units": Mutation(
        "units.convert_uses", "test_units_are_never_mixed", "('person', 'example')", "('', '')"
    ),
    "no-required-unit": Mutation("DatasetSettings.require_unit", "test_policy_requires_people"),
    "no-upload-limits": Mutation(
        "CommitteeJob.require_limits",
        "test_no_result_covers_fewer_honest_updates_than_its_strictest_contributor_allows",
    ),
    "unsigned-upload-limits": Mutation(
        "ContributionHeader._signed_bytes", "test_limits_cannot_be_removed_from_a_header", "self.limits", "None"
    ),
    "admission-without-witnesses": Mutation(
        "CommitteeJob.is_witness", "test_the_server_names_an_admission_only_with_two_signed_locks", "False", "True"
    ),
    "unchecked-ranges": Mutation(
        "ranges.confirm_ranges",
        "test_members_refuse_other_ranges_than_the_first_stages",
        "record[:DIGEST_BYTES] !=",
        "None ==",
    ),
    "unconfirmed-ranges": Mutation(
        "Agreement.confirms_ranges", "test_substitutes_accept_the_ranges_that_two_members_confirm", "NUM_WITNESSES", "1"
    ),
    "uncapped-weights": Mutation(
        "UploadLimits.find_weight_rank",
        "test_a_protected_update_is_not_revealed_when_it_is_the_geometric_median",
        "not self.forbids_exposure",
        "True",
    ),
    "unranged-weights": Mutation(
        "UploadLimits._check_weights",
        "test_repeating_the_first_stage_gives_no_second_sum_of_the_same_uploads",
        "inputs.num_unranged",
        "False",
    ),
    "unconfirmed-weights": Mutation(
        "Admission.confirm_weights",
        "test_members_with_different_weights_stop_before_they_sum",
        "message.take(len(own)) == own",
        "True",
    ),
    "weights-checked-late": Mutation(
        "RuleEvaluation.apply",
        "test_members_with_different_weights_share_no_pad_and_receive_no_step",
        "[*checks, self._combine(circuits, num_rows, write)]",
        "[self._combine(circuits, num_rows, write), *checks]",
    ),
    "pads-without-weights": Mutation(
        "Party.bind_pads", "test_members_with_different_weights_share_no_pad_and_receive_no_step", " + public"
    ),
    "seeds-never-repaired": Mutation(
        "Admission.repair",
        "test_only_a_malformed_upload_adds_the_exchange_that_repairs_it",
        "== NUM_MEMBERS",
        ">= MIN_YES_VOTES",
    ),
    "unchecked-noise-step": Mutation(
        "checks.require_same_work",
        "test_descriptor_must_name_the_sites_own_work",
        "find_noise_step(assignment)",
        "descriptor.noise_step",
    ),
    "chosen-public-ranges": Mutation("RoundDescriptor._validate_noise", "test_the_server_cannot_choose_public_ranges"),
    "clamped-to-public-ranges": Mutation(
        "_require_clamping_allowed",
        "test_an_update_beyond_a_public_range_is_not_sent",
        "descriptor.has_public_ranges",
        "False",
    ),
    "unnoised-extras": Mutation(
        "checks.require_same_work", "test_descriptor_must_name_the_sites_own_work", "extra.noised and", "True and"
    ),
    "delayed-message-checks": Mutation(
        "Messenger._receive", "test_no_message_is_used_before_it_is_checked", "self._check(", "step < 9 or self._check("
    ),
    "unsigned-sketch": Mutation("CommitteeJob._verify_sketches", "test_the_server_cannot_falsify_a_sketch_alone"),
    "unchecked-whole-upload": Mutation(
        "_sketch_unsigned", "test_the_server_cannot_falsify_a_sketch_alone", "_require_intact(", "print("
    ),
    "chosen-projection": Mutation(
        "RuleEvaluation._measure_large",
        "test_the_server_cannot_choose_the_projection",
        "challenge != job.challenge",
        "False",
    ),
    "unlocked-sketches": Mutation(
        "hash_sketches", "test_a_site_and_the_server_get_no_second_sum_from_another_sketch", "in sketches)", "in ())"
    ),
    "known-check-of-norms": Mutation(
        "RuleEvaluation._measure_large",
        "test_the_check_of_the_norms_is_drawn_after_the_sketches",
        " + hash_sketches(job.sketches)",
    ),
    "unchecked-norms": Mutation(
        "_check_projections",
        "test_a_row_whose_norm_could_wrap_gets_no_distance",
        "~is_large_N",
        "~(is_large_N & False)",
    ),
    "hidden-by-length": Mutation(
        "_weigh_groups", "test_an_attacker_cannot_hide_its_direction_by_a_huge_length", ", max_ratio=2.0 ** 33"
    ),
    "unclamped-sum": Mutation("combine_update", "test_values_that_a_sketch_misses_are_clamped", "_NORM_MARGIN", "1e9"),
    "sum-without-dither": Mutation(
        "RuleEvaluation._evaluate", "test_the_low_bits_of_the_sum_are_dithered", "add_dither(total_SC)", "pass"
    ),
    "no-key-erasure": Mutation(
        "ExchangeKeys.erase_unused", "test_keys_are_erased_when_their_round_is_over_and_not_before"
    ),
    "no-key-expiry": Mutation(
        "ExchangeKeys.erase_expired",
        "test_key_that_the_server_never_releases_is_replaced_after_a_week_and_erased_after_two",
    ),
    "repeat-after-lost-committee": Mutation(
        "lost_members.abort_round",
        "test_run_ends_if_a_strict_site_has_shared_its_update",
        "stage.descriptor.stage is Stage.UPDATE",
        "False",
    ),
    "no-profile": Mutation(
        "profiles.apply_profile", "test_a_profile_weakens_the_default_but_a_stated_one_only_on_request"
    ),
    "lenient-task": Mutation("Policy.for_task", "test_strictness_is_decided_per_task", "modes is None", "True"),
    "unequal-weights": Mutation("SumPolicy.require_equal_weights", "test_strict_site_refuses_every_unequal_weighting"),
    "colluders-invited-first": Mutation(
        "SumPolicy.require_roster", "test_no_sum_has_fewer_honest_updates_than_allowed"
    ),
    "no-dither": Mutation(
        "add_dither",
        "test_dither_hides_the_smallest_site_among_capped_weights",
        "update_D + noise_D",
        "update_D",
    ),
    "step-skips-its-noise": Mutation(
        "DpSgd.differentiate",
        "test_noise_has_its_deviation_over_the_public_batch_and_is_new_each_time",
        "add_noise(sums, mechanism.deviation(num_values))",
        "pass",
    ),
    "no-dpsgd-noise": Mutation(
        "DpSgdMechanism.prepare_noise",
        "test_noise_has_its_deviation_over_the_public_batch_and_is_new_each_time",
        "self.noise.add(",
        "(lambda sums, *_, **__: sums)(",
    ),
    "same-noise-in-each-step": Mutation(
        "GaussianNoise.claim_step", "test_a_step_that_is_repeated_gets_new_noise", "next(self._steps)", "0"
    ),
    "same-noise-after-a-fork": Mutation(
        "GaussianNoise.claim_step",
        "test_a_forked_process_cannot_continue_the_noise",
        "os.getpid() != self._process",
        "False",
    ),
    "same-noise-in-each-bucket": Mutation("plan_buckets", "test_every_bucket_has_noise_of_its_own", "/{number}", ""),
    "same-noise-in-each-gpu-block": Mutation(
        "add_on_gpu", "test_the_streams_of_a_gpu_are_normal_and_independent", "kernel(blocks,", "kernel(blocks % 512,"
    ),
    "gpu-noise-ignores-its-key": Mutation(
        "add_on_gpu", "test_the_streams_of_a_gpu_are_normal_and_independent", "'<4q', key", "'<4q', bytes(32)"
    ),
    "same-noise-on-each-replica": Mutation(
        "partition_noise", "test_no_rank_bucket_step_or_resume_repeats_noise", "mesh.dp_rank", "0"
    ),
    "same-noise-on-each-tensor-shard": Mutation(
        "partition_noise", "test_no_rank_bucket_step_or_resume_repeats_noise", "mesh.rank('tp')", "0"
    ),
    "same-noise-after-a-resume": Mutation(
        "MeshRanks.draw_secret",
        "test_no_rank_bucket_step_or_resume_repeats_noise",
        "fresh_secret",
        "lambda: bytes(32)",
    ),
    "no-noise-limit": Mutation(
        "enforce_noise_limit", "test_a_drowned_network_without_a_head_is_announced_before_the_approval_and_then_refused"
    ),
    "exact-size-in-review": Mutation(
        "report_size", "test_a_site_states_its_rounded_size_only_after_its_approval", "round_up(", "float("
    ),
    "script-overrules-the-local-trial": Mutation(
        "require_no_objection", "test_only_a_person_overrules_the_local_trial"
    ),
    "new-seed-repeats-the-local-trial": Mutation(
        "SurveyStore._locate_trial", "test_a_resubmitted_plan_gets_the_stored_trial", "include=_TRIED_KEYS", ""
    ),
    "changed-study-starts-a-local-trial": Mutation(
        "_Views.show_study", "test_the_page_tries_only_the_version_that_was_opened", "seen == study.sha256", "True"
    ),
    "local-trial-without-an-interval": Mutation(
        "scoring.is_positive", "test_a_loss_within_the_sampling_error_is_not_clear", "_T_QUANTILE", "0"
    ),
    "no-learnability-check": Mutation("require_learnable", "test_a_task_without_a_gradient_on_one_example_is_refused"),
    "learnability-check-on-records": Mutation(
        "synthetic.synthesize", "test_the_check_shows_the_loss_no_value_of_a_record", "return ", "return template or "
    ),
    "raising-example-fails-the-round": Mutation(
        "accumulator.accumulate", "test_an_example_that_raises_counts_as_zero", "not part.members", "True"
    ),
    "one-dtype-promotes-the-batch": Mutation(
        "stacking._have_equal_types",
        "test_an_example_of_another_dtype_changes_no_other",
        "len({tensor.dtype for tensor in examples}) == 1",
        "True",
    ),
    "one-dtype-promotes-a-mapping": Mutation(
        "stacking._list_types", "test_an_example_of_another_dtype_changes_no_other"
    ),
    "graph-follows-its-synthetic-example": Mutation(
        "ExampleGraph.read",
        "test_a_group_takes_few_passes_and_matches_the_loop",
        "values_B == condition.value",
        "values_B == values_B",
    ),
    "rerouted-example-counts-twice": Mutation(
        "UnitClipper.add_graph",
        "test_a_group_takes_few_passes_and_matches_the_loop",
        "is_filled_B & is_valid_B",
        "is_filled_B",
    ),
    "rerouted-example-counts-twice-in-its-person": Mutation(
        "FixedPass.keep", "test_people_match_the_loop", "is_valid_B.cpu()", "torch.ones_like(is_valid_B).cpu()"
    ),
    "rerouted-example-is-lost": Mutation("TrialPlanner.note", "test_a_group_takes_few_passes_and_matches_the_loop"),
    "bad-index-keeps-its-slot": Mutation(
        "recording.Recorder.require_zero", "test_an_example_that_leaves_its_group_changes_no_other"
    ),
    "graph-shares-python-randomness": Mutation(
        "Tracer.trace", "test_the_loop_is_explained", "read_python_generators()", "0"
    ),
    "graph-updates-statistics": Mutation(
        "Recorder._dispatch", "test_the_loop_is_explained", "name == 'native_batch_norm'", "False"
    ),
    "masks-by-position": Mutation(
        "randomness.encode_seeds", "test_layers_take_one_pass", "in seeds]", "in range(len(seeds))]"
    ),
    "padded-rows-share-a-batch": Mutation(
        "Feed._pad_sequences",
        "test_example_losses_never_get_rows_of_different_lengths",
        "share.planner.plan(select_rows(padded, 0), share.demand).path == BATCHED",
        "False",
    ),
    "padding-without-a-trial": Mutation(
        "Padding._choose_pads",
        "test_a_model_that_sees_padding_keeps_its_gradients",
        "self._verdicts.get(outline)",
        "True",
    ),
    "padding-trial-with-the-servers-weights": Mutation(
        "Padding._randomize",
        "test_a_trial_sees_no_record_and_none_of_the_servers_trainable_weights",
        "trainable_parameters(self._model)",
        "{}",
    ),
    "packed-sequence-keeps-its-padding": Mutation(
        "RecurrentLayers.remove_padding",
        "test_other_uses_of_a_packed_sequence_see_its_own_length",
        "value[:length]",
        "value",
    ),
    "state-outlasts-its-pass": Mutation("ModelState.restore", "test_an_example_that_leaves_its_group_changes_no_other"),
    "no-dpsgd-clipping": Mutation("clip_factors", "test_one_bound_holds_over_all_tensors", "max=1", "min=1, max=1"),
    "no-tabular-noise": Mutation("training._add_noise", "test_noise_and_reported_figures_are_those_of_the_plan"),
    "undecided-outcome": Mutation("refuse_undecided", "test_words_in_an_outcome_need_a_decision"),
    "cells-refuse-a-noisy-outcome": Mutation(
        "refuse_differing", "test_no_cell_makes_a_site_refuse_a_noisy_outcome", "if strict:", "if True:"
    ),
    "no-definition-limit": Mutation("_record_definitions", "test_a_server_can_try_only_a_few_definitions"),
    "refusal-names-hidden-column": Mutation(
        "registration.read_entry",
        "test_refusal_does_not_name_a_column_that_is_not_registered",
        "repr(name) in str(error)",
        "False",
    ),
    "no-central-noise": Mutation("gaussian.add_noise", "test_noise_does_not_hang_on_how_many_answer"),
    "no-central-clipping": Mutation(
        "clipped_weights",
        "test_every_update_is_clipped_and_the_sum_divided_by_a_public_number",
        "np.maximum(norms_N, clip_norm)",
        "np.full_like(norms_N, clip_norm)",
    ),
    "no-distributed-noise": Mutation("noise.add_noise", "test_a_mean_under_masks_has_the_noise_that_the_plan_says"),
    "cohort-unchecked": Mutation("SecAggSteps._check_cohort", "test_a_late_site_is_included_once_every_site_consents"),
    "cohort-checked-after-masking": Mutation(
        "guard_against_differencing",
        "test_a_late_site_is_included_once_every_site_consents",
        "Stage.DELIVERED: state.dealers, ",
        "",
    ),
    "cohort-cleared-by-another-table": Mutation(
        "find_scoped_risk", "test_a_cohort_is_not_cleared_by_its_use_on_another_table", "[*scopes, ", "["
    ),
    "cohort-of-replaced-table-forgotten": Mutation(
        "select_cohorts", "test_no_name_escapes_the_earlier_results_of_a_table", " or scope not in separate", ""
    ),
    "cohort-of-release-forgotten": Mutation(
        "SecAggStore.open",
        "test_the_cohorts_of_a_released_store_apply_to_every_table",
        "db.execute(_ADOPT_COHORTS, (ANY_DATA,))",
        "pass",
    ),
    "cohort-consent-unbound": Mutation(
        "cohorts.has_consent",
        "test_a_consent_covers_one_table_and_cohort_until_it_is_withdrawn",
        "is_same_request(one, request)",
        "True",
    ),
    "cohort-announced-once-used-twice": Mutation(
        "cohorts.is_announced",
        "test_an_announced_change_allows_one_cohort_of_the_announced_size",
        "approved ==",
        "approved[:1] ==",
    ),
    "step-of-another-query": Mutation("gate._admit_step", "test_only_steps_of_the_proposed_query_are_answered"),
    "step-with-two-requests": Mutation(
        "SecAggStore.claim_step", "test_a_step_has_one_request_also_after_a_restart", "tuple(found) == row", "True"
    ),
    "mixed-table-versions": Mutation(
        "RecordsCache.answer",
        "test_two_versions_of_a_table_are_never_mixed",
        "call.records_sha256 not in ('', loaded.sha256)",
        "False",
    ),
    "exact-without-consent": Mutation(
        "QueryPolicy._check_methods",
        "test_exact_analyses_need_consent_per_method",
        "one.method in allowed",
        "True",
    ),
    "exact-analysis-not-recorded": Mutation(
        "record_exact_analyses", "test_exact_analyses_keep_the_budget_and_open_nothing_else"
    ),
    "summary-understates-sensitivity": Mutation(
        "Summary._count_touched",
        "test_an_extreme_record_reaches_the_sensitivity_and_no_more",
        "len(self._list_numbers(context))",
        "0",
    ),
    "noisy-curve-counts-rounded-times": Mutation(
        "KaplanMeier._count", "test_a_rounded_time_changes_one_noisy_count", "not context.noise_multiplier", "True"
    ),
    "trees-pass-min-cell-size": Mutation(
        "BoostedTrees.measure_exposure",
        "test_a_site_with_a_smallest_cell_size_refuses_trees_from_the_first_sum",
        "np.ones(",
        "np.zeros(",
    ),
    "no-exposure-limits": Mutation("ExposureLimits.require", "test_the_limits_of_the_policy_apply_to_analyses"),
    "analyses-exceed-budget": Mutation(
        "require_analysis_budget", "test_noisy_analyses_are_checked_together_and_every_answer_is_charged"
    ),
    "no-charge": Mutation("PrivacyBudgets.charge", "test_what_was_done_for_one_federation_counts_for_another"),
    "no-charge-before-training": Mutation(
        "JobExecutor._charge",
        "test_in_an_asynchronous_run_each_training_is_charged_whenever_its_update_comes",
        "self.accounts.charge_round",
        "lambda *_, **__: None",
    ),
    "uncharged-steps": Mutation(
        "calibration._list_charged",
        "test_more_steps_at_the_charged_rate_are_refused",
        "job.charged_steps",
        "None",
    ),
    "uncharged-events": Mutation(
        "require_charged",
        "test_training_that_differs_from_any_charged_event_is_refused",
        "parameters.events != _list_charged(parameters, job)",
        "False",
    ),
    "no-budget-limit": Mutation(
        "balance.require_budget",
        "test_the_budget_is_of_all_runs_together_and_each_dataset_has_its_own",
        "limits.limited",
        "False",
    ),
    "exposure-without-consent": Mutation(
        "StudyGate.apply_consent", "test_an_approval_of_an_earlier_release_is_no_consent", "needed & accepted", "needed"
    ),
    "no-policy-check": Mutation("check_assignment", "test_edited_policy_applies_to_the_next_assignment"),
    "no-protection-check": Mutation(
        "Requirements._check_mode", "test_each_limit_refuses_with_a_reason", "protection not in self.modes", "False"
    ),
    "no-code-check": Mutation("checks.check_code", "test_each_limit_refuses_with_a_reason"),
    "no-masks": Mutation(
        "masking._apply_masks",
        "test_the_words_sent_look_nothing_like_the_update",
        "apply_session_masks(",
        "(lambda *_, **__: None)(",
    ),
    "no-survivor-agreement": Mutation(
        "consistency.require_agreement", "test_two_lists_of_survivors_are_acknowledged_by_too_few_each"
    ),
    "no-message-signature": Mutation("signing.verify", "test_acks_that_nobody_signed_are_refused"),
    "no-roster-signature": Mutation("Roster.verify", "test_a_roster_with_an_invented_site_is_refused"),
    "no-contribution-signature": Mutation("ContributionHeader.verify", "test_members_refuse_dishonest_jobs"),
    "no-client-certificate": Mutation(
        "server_credentials",
        "test_tls_itself_refuses",
        "require_client_authentication=True",
        "require_client_authentication=False",
    ),
    "no-role-check": Mutation("permissions.require_role", "test_each_role_may_do_what_the_table_says"),
    "no-ownership-check": Mutation("permissions.require_submitter", "test_each_role_may_do_what_the_table_says"),
    "no-administrators-pause": Mutation("require_resumable", "test_only_an_administrator_ends_an_administrators_pause"),
    "study-of-other-sites": Mutation(
        "StudyGate.admit", "test_a_study_of_other_sites_is_refused", "plan.cohort.admits(self._name)", "True"
    ),
    "noise-of-fewer-rounds": Mutation(
        "terms._find_extra_rounds",
        "test_noise_is_calibrated_to_the_signed_rounds",
        "assignment.rounds < first_rounds",
        "False",
    ),
    "no-last-administrator": Mutation(
        "_retire_administrator", "test_a_removed_administrator_cannot_return_by_invitation"
    ),
    "shared-model-removed": Mutation(
        "BlobCollector._read_again", "test_a_model_is_kept_while_any_run_needs_it", "not self._num_runs[sha256]", "True"
    ),
    "model-as-tensor": Mutation("require_no_model_as_tensor", "test_another_runs_model_cannot_be_named_as_a_tensor"),
    "no-revocation": Mutation("Registry.authorise", "test_who_is_no_active_member_may_do_nothing_at_all"),
    "no-upload-digest": Mutation("IncomingFile.verify", "test_an_interrupted_upload_resumes_and_keeps_no_corruption"),
    "no-update-validation": Mutation("scan_upload", "test_refused_for_good"),
    "no-sync-before-reply": Mutation(
        "_guard_call", "test_receipts_replies_and_errors_wait_for_the_sync", "await self._flush()", "pass"
    ),
    "no-pooler-check": Mutation(
        "require_own_session", "test_pooler_that_shares_sessions_is_refused_and_left_unchanged"
    ),
    "no-ledger-sync": Mutation(
        "ChainedFile.append", "test_each_append_syncs_the_entry_and_then_the_counter", "is_fsync_enabled()", "False"
    ),
    "shared-noise-without-rounding": Mutation(
        "shared_noise.compute_scale",
        "test_one_example_moves_the_rounded_sum_by_at_most_the_honest_noise_over_the_multiplier",
        "sensitivity - rounding",
        "sensitivity",
    ),
    "shared-noise-without-colluders": Mutation(
        "shared_noise.compute_scale",
        "test_a_sum_with_dropouts_is_the_mean_over_the_examples_of_the_survivors",
        "session.honest_survivors",
        "session.needed_survivors",
    ),
    "sample-in-two-sessions": Mutation(
        "HeldSums.take", "test_a_sample_enters_only_one_session", "held.sid not in (None, session.sid)", "False"
    ),
    "two-samples-in-a-session": Mutation(
        "HeldSums.take", "test_a_session_receives_only_one_sample", "state.masked is not None", "False"
    ),
    "no-file-sync": Mutation(
        "atomic_write", "test_a_durable_write_syncs_the_file_and_then_its_folder", "is_fsync_enabled()", "False"
    ),
    "foreign-resident-base": Mutation("ResidentBase.select", "test_ranks_keep_only_unchanged_tensors_of_the_same_base"),
    "changed-resident-base": Mutation(
        "ResidentBase.find_intact",
        "test_ranks_keep_only_unchanged_tensors_of_the_same_base",
        "found[name] == self._fingerprints[name]",
        "True",
    ),
    "endless-queue": Mutation(
        "QueueWait.extend", "test_run_that_needs_a_site_that_stays_queued_fails", "not self.is_over", "True"
    ),
    "store-serves-anyone": Mutation(
        "secret.make_tls_context",
        "test_the_store_serves_only_callers_with_the_secret",
        "CERT_REQUIRED",
        "CERT_OPTIONAL",
    ),
    "ranks-unpickle-anything": Mutation("protect_ranks", "test_ranks_refuse_a_peer_without_their_key"),
    "pickle-tag-unchecked": Mutation(
        "decrypt_object",
        "test_a_rank_unpickles_only_what_was_encrypted_with_its_key",
        "decryptor.finalize_with_tag(",
        "len(",
    ),
    "group-not-authenticated": Mutation("authenticate_group", "test_ranks_refuse_a_peer_without_their_key"),
    "lingering-ranks": Mutation("end_idle_ranks", "test_ranks_run_jobs_until_they_are_ended"),
    "assignment-not-derived": Mutation(
        "terms.find_excess", "test_every_field_of_an_assignment_is_bound_or_listed", "if differences:", "if False:"
    ),
    "session-not-derived": Mutation(
        "sessions._compare", "test_consistent_session_of_a_weaker_plan_is_refused", "if not names:", "if True:"
    ),
    "session-joined-unchecked": Mutation(
        "SecAggSteps.join",
        "test_site_joins_no_session_with_less_noise_than_approved",
        "self._studies.admit_session(session)",
        "pass",
    ),
    "committee-rule-unbound": Mutation(
        "terms._list_changed_keys", "test_committee_keeps_the_rules_parameters_and_quorum", "old | new", "()"
    ),
    "committee-quorum-unbound": Mutation(
        "terms.find_committee_excess",
        "test_committee_keeps_the_rules_parameters_and_quorum",
        "descriptor.min_updates < fewest",
        "False",
    ),
    "sizes-of-an-unapproved-plan": Mutation(
        "gate._check_round",
        "test_only_the_open_round_keeps_an_approved_quorum_after_an_amendment",
        "proposal not in history.covered",
        "False",
    ),
    "models-counted-instead-of-updates": Mutation(
        "history.identify_result",
        "test_updates_are_counted_and_their_transmissions_are_not",
        "sent.update_sha256",
        "''",
    ),
    "ended-study-admitted": Mutation("gate._require_open", "test_ended_study_continues_only_after_a_new_approval"),
    "reopened-under-old-approval": Mutation(
        "History.find_approved", "test_ended_study_continues_only_after_a_new_approval", "one.reopens", "False"
    ),
    "reopened-by-old-statement": Mutation(
        "intake._reopen",
        "test_only_a_new_statement_reopens_an_ended_study",
        "_is_signed_anew(earlier, proposal)",
        "True",
    ),
    "signature-never-expires": Mutation(
        "intake.has_expired", "test_an_old_signature_continues_a_study_but_starts_none"
    ),
    "default-ranges-not-charged": Mutation(
        "private_metrics.choose_bounds",
        "test_the_ranges_and_the_release_together_have_the_noise_that_is_charged",
        "math.sqrt(1 - range_share)",
        "1",
    ),
    "person-counts-often-in-ranges": Mutation(
        "range_estimation.count_magnitudes",
        "test_a_person_moves_each_histogram_of_magnitudes_by_at_most_one",
        "1 / len(examples)",
        "1",
    ),
    "ranges-without-noise": Mutation(
        "range_estimation.estimate_ranges",
        "test_a_range_near_the_threshold_is_random",
        "gaussian.add_noise(flat, gaussian.fresh_secret(), 'ranges')",
        "pass",
    ),
    "fixed-mask-counts-each-scan": Mutation(
        "evaluation_counts.count_scans",
        "test_a_person_with_many_scans_moves_the_sums_by_at_most_the_sensitivity",
        "max(1, is_scored_S.sum())",
        "1",
    ),
    "false-alarms-of-pure-noise": Mutation(
        "segmentation.is_measured", "test_without_healthy_scans_noise_is_no_false_alarm", "_MIN_DEVIATIONS", "-9"
    ),
    "false-alarms-leave-the-verdict": Mutation("skill.marks_healthy_scans", "test_false_alarms_count_in_the_verdict"),
    "scan-without-orientation": Mutation(
        "folder.read_volume", "test_a_file_that_does_not_tell_left_from_right_is_refused", " if code]", "]"
    ),
    "clipped-count-exceeds-sensitivity": Mutation(
        "evaluation.sum_clipped",
        "test_any_example_moves_the_sums_by_at_most_the_sensitivity",
        "(1 - _CLIPPED_TOTAL)",
        "0",
    ),
    "non-mean-released": Mutation(
        "evaluation.release_metrics",
        "test_a_run_names_the_metrics_that_are_no_means_instead_of_reporting_them",
        "name in non_means",
        "False",
    ),
    "metrics-tested-on-records": Mutation(
        "_Probe._synthesize",
        "test_the_probe_sees_no_value_of_a_record_and_runs_once",
        "synthesize(self._source.original, _EXAMPLES[number], number)",
        "self._source.original",
    ),
    "failed-evaluation-charged-again": Mutation(
        "SiteWorker._compute_metrics",
        "test_a_retry_of_a_failed_evaluation_is_not_charged",
        "not is_fault(error)",
        "False",
    ),
    "evaluation-only-trains": Mutation(
        "RoundRecords.open", "test_a_model_is_evaluated_at_all_sites_and_none_trains", "if trains:", "if True:"
    ),
    "evaluation-only-ignores-privacy": Mutation(
        "evaluation_only._check_training_keys",
        "test_protections_of_training_are_refused_together",
        "plan.privacy is not None",
        "False",
    ),
    "evaluation-uploads-encrypted-model": Mutation(
        "inherit_settings",
        "test_an_encrypted_model_is_not_uploaded",
        "(MODES | RETIRED_MODES)[plan['protection']].hides_model",
        "False",
    ),
    "repeat-after-exact-update": Mutation(
        "check_earlier_noise", "test_dp_sgd_does_not_repeat_a_start_that_had_no_noise", "not use.noised", "False"
    ),
    "repeat-without-budget": Mutation(
        "Requirements.allows_repeats",
        "test_only_budgeted_dp_sgd_repeats_a_start_by_default",
        "dp_sgd and self._relies_on_budget",
        "dp_sgd",
    ),
    "stated-limit-relaxed": Mutation(
        "Requirements.relax",
        "test_few_strict_sites_sum_only_metrics_that_do_not_rely_on_the_masks",
        "name not in self.stated",
        "True",
    ),
    "weak-noise-in-a-small-sum": Mutation(
        "Policy.needs_strict_sum",
        "test_few_strict_sites_sum_only_metrics_that_do_not_rely_on_the_masks",
        "self.secure.dp_sgd_epsilon",
        "math.inf",
    ),
    "exact-counts-in-a-small-sum": Mutation(
        "Policy.allows_counts", "test_exact_counts_stay_out_of_a_small_sum", "is_exact_sum and", "False and"
    ),
    "unenforceable-limit": Mutation(
        "Requirements.check_enforceable",
        "test_review_names_the_rule_the_key_and_the_sites_that_end_it",
        "name in self.stated",
        "False",
    ),
    "run-key-sealed-to-relabelled-key": Mutation(
        "submitter._list_receivers", "test_the_server_cannot_relabel_a_key", "owner.name != site.name", "False"
    ),
    "run-key-sealed-to-host": Mutation(
        "submitter._list_receivers",
        "test_only_the_plans_sites_with_data_can_open_the_key",
        "owner.role is Role.SITE",
        "True",
    ),
    "three-sites-tolerate-no-colluder": Mutation(
        "sessions.resolve_query_colluders",
        "test_noisy_query_spends_the_epsilon_that_it_states",
        "small_sums and query.noise",
        "False",
    ),
    "roster-rolled-back-at-submitter": Mutation(
        "remember_members", "test_the_server_cannot_return_to_an_earlier_roster"
    ),
    "server-promotes-a-host": Mutation(
        "roster_signing._draft_entry",
        "test_only_the_operator_can_make_another_member_a_site",
        "role = before.role",
        "pass",
    ),
    "all-tabular-rows-sampled": Mutation(
        "training._draw_batches",
        "test_rows_are_clipped_and_sampled_at_the_charged_rate",
        "private.sampling_probability",
        "1.0",
    ),
    "no-tabular-clipping": Mutation(
        "training.train_rows",
        "test_rows_are_clipped_and_sampled_at_the_charged_rate",
        "clip_norm=clip_norm",
        "clip_norm=None",
    ),
    "reservation-ignored": Mutation(
        "Ledger._require_unreserved", "test_a_reservation_keeps_other_studies_from_starving_a_run"
    ),
    "changed-split-starves-its-run": Mutation(
        "PrivacyBudgets._require_room_to_finish", "test_a_changed_split_cannot_use_up_the_training_of_a_reserved_run"
    ),
    "trial-spends-the-default-epsilon": Mutation(
        "defences.require_stated_epsilon", "test_a_trial_must_state_its_epsilon"
    ),
    "charge-stays-open": Mutation("Ledger.close_charge", "test_a_training_that_has_ended_is_charged_again"),
    "failed-training-is-free": Mutation(
        "JobExecutor._close_charge", "test_dp_sgd_retries_that_are_charged_pause_the_run"
    ),
    "two-evaluations-under-one-charge": Mutation(
        "EvaluationStore.has_round", "test_a_charge_pays_for_one_stored_evaluation"
    ),
    "evaluation-charge-stays-open": Mutation(
        "PrivacyBudgets.release_evaluation", "test_a_charge_pays_for_one_stored_evaluation"
    ),
    "masked-sum-leaves-charge-open": Mutation(
        "QueryResponder._answer",
        "test_a_masked_sum_closes_the_charge_that_a_crash_left_open",
        "self.accounts.release_evaluation",
        "bool",
    ),
    "exact-data-check": Mutation(
        "health.is_mostly_unreadable", "test_no_outcome_proves_that_one_record_is_unreadable", " + noise", ""
    ),
    "exact-columns-reach-the-server": Mutation(
        "columns.compare_exactly",
        "test_exact_comparison_never_reaches_the_server",
        "return result.noisy",
        "return tuple(result.sentences)",
    ),
    "server-searches-the-histograms": Mutation(
        "ColumnCheck.update",
        "test_server_cannot_compare_a_second_scale",
        "histograms='', differing=differing",
        "differing=differing or None",
    ),
    "other-unit-trains": Mutation("ColumnCheck.require", "test_only_an_approval_ends_the_wait"),
    "missing-data-is-charged": Mutation("HealthCheck.require_data", "test_a_set_that_is_mostly_unreadable_fails"),
    "new-budget-for-earlier-patients": Mutation(
        "new_budgets.require_unshared", "test_only_new_people_get_a_new_budget"
    ),
    "whole-table-passes-for-twins": Mutation(
        "Records.overlaps", "test_a_whole_table_is_no_set_of_twins", "< CHANCE", "< 0"
    ),
    "identical-coarse-table-passes": Mutation(
        "Records.overlaps",
        "test_chance_explains_the_equal_rows_of_new_patients",
        "np.array_equal(self.counts, earlier.counts)",
        "False",
    ),
    "copies-pass-for-twins": Mutation(
        "disjoint.fingerprint_records", "test_oversampling_does_not_pass_for_twins", "rule == 'patients'", "False"
    ),
    "one-task-moves-alone": Mutation(
        "new_dataset._list_sharing",
        "test_the_tasks_of_a_dataset_and_later_ones_share_its_new_budget",
        "name != task",
        "False",
    ),
    "exclusion-needs-split-check": Mutation(
        "PrivacyBudgets.check_records", "test_the_first_of_two_budgets_to_pay_for_a_patient_excludes_the_other"
    ),
    "exclusion-needs-dp-sgd": Mutation(
        "JobExecutor._attach_split",
        "test_a_job_without_dp_sgd_is_compared_too",
        "await run_task_code(self.accounts.check_records, *arguments)",
        "pass",
    ),
    "paid-records-forgotten": Mutation(
        "paid_records.add_paid", "test_the_first_of_two_budgets_to_pay_for_a_patient_excludes_the_other"
    ),
    "released-records-forgotten": Mutation(
        "paid_records.keep_paid", "test_patients_are_remembered_after_their_split_is_deleted"
    ),
    "unconfirmed-task-gets-new-budget": Mutation(
        "NewBudgets.require_comparable", "test_a_task_that_cannot_recognise_people_needs_its_own_confirmation"
    ),
    "review-times-first-record": Mutation(
        "torch_timing.estimate_training_seconds", "test_a_review_does_not_show_the_first_record", "indices[:1]", "[0]"
    ),
    "review-times-rare-shapes": Mutation(
        "torch_timing.estimate_training_seconds",
        "test_records_of_varying_length_are_not_timed",
        "noise is not None",
        "False",
    ),
    "review-times-one-person": Mutation(
        "typical.count_rounded",
        "test_a_review_does_not_show_one_person_s_number_of_records",
        "0.9",
        "1.0",
    ),
    "shape-check-without-noise": Mutation(
        "typical.is_common", "test_no_count_of_equal_shapes_decides_whether_a_time_is_sent", " + noise", ""
    ),
    "rehearsal-imitates-first-record": Mutation(
        "torch_dp_sgd.rehearse_step", "test_a_review_does_not_show_the_first_record", "keep_typical(data)", "data"
    ),
    "head-from-first-record": Mutation(
        "torch_layers._measure", "test_the_head_is_that_of_a_typical_record", "keep_typical(data)", "data"
    ),
    "metrics-tried-on-first-record": Mutation(
        "typical.keep_typical", "test_metrics_are_tried_on_the_shapes_of_a_typical_record", "not indices", "True"
    ),
    "review-uses-exact-size": Mutation(
        "typical.round_size", "test_sites_of_nearly_the_same_size_give_the_same_answers", "round_up(size)", "size"
    ),
    "review-for-any-arguments": Mutation(
        "Assessor._hold_to_approval",
        "test_an_approved_run_is_described_for_its_approved_arguments_alone",
        "num_sites=num_sites",
        "num_sites=request.num_sites",
    ),
    "review-for-any-noise": Mutation(
        "Assessor._hold_to_approval",
        "test_the_server_cannot_try_other_noise_against_the_budget",
        "request = replace(request, calibrated_rounds=first_rounds)",
        "pass",
    ),
    "rounds-show-exact-size": Mutation(
        "Assessor._hide_size",
        "test_the_rounds_that_would_fit_do_not_show_the_exact_size",
        "round_use(one.use, terms)",
        "one.use",
    ),
    "resumed-run-is-rounded": Mutation(
        "Assessor._hide_size",
        "test_an_approved_run_that_just_fits_can_be_shortened_and_resumed",
        "work.trained >= trained",
        "False",
    ),
    "large-record-refuses-review": Mutation(
        "BatchSearch.run",
        "test_a_record_that_does_not_fit_stays_out_of_the_review_and_counts_as_zero",
        "self.runner.is_sharded",
        "True",
    ),
    "large-record-fails-sharded-round": Mutation(
        "BatchSearch.run",
        "test_a_sharded_model_is_refused_for_a_record_that_would_fail_its_round",
        "self.runner.is_sharded",
        "False",
    ),
    "largest-record-sets-timed-batch": Mutation(
        "torch_timing._measure_speed",
        "test_the_largest_record_does_not_set_the_batch_that_is_timed",
        "replace(job, run=f'{job.run}/timed')",
        "job",
    ),
    "rare-shape-passes-rehearsal": Mutation(
        "typical.keep_typical",
        "test_one_record_with_a_rare_shape_does_not_pass_the_rehearsal_for_all",
        "indices[:1] * len(data.examples)",
        "list(range(len(data.examples)))",
    ),
    "extreme-size-passes-rehearsal": Mutation(
        "typical.list_typical",
        "test_one_record_with_a_rare_shape_does_not_pass_the_rehearsal_for_all",
        "by_size[-1 - margin]",
        "by_size[-1]",
    ),
    "warning-shows-median-length": Mutation(
        "rehearsal._try_model",
        "test_a_warning_does_not_show_the_length_of_the_median_record",
        "unused[0].partition('.')[0]",
        "unused[0]",
    ),
    "predictions-tried-on-first-record": Mutation(
        "observed_predictions.find_pooled_metrics", "test_evaluation_is_tried_on_no_rare_shape", "keep_typical(", "("
    ),
    "evaluation-tried-on-first-record": Mutation(
        "torch_rehearsal.rehearse_evaluation", "test_evaluation_is_tried_on_no_rare_shape", "keep_typical(", "("
    ),
    "review-pays-for-records": Mutation(
        "Assessor._read_work", "test_only_a_job_pays_for_records", "pays=False", "pays=True"
    ),
    "unlimited-repeats": Mutation(
        "Ledger._append_charge",
        "test_a_charge_covers_three_more_starts_of_an_interrupted_training",
        "repeats[index] + 1",
        "0",
    ),
    "repeat-ignores-budget": Mutation(
        "ledger._require_again", "test_repeated_training_releases_one_update_and_obeys_a_lowered_budget"
    ),
    "round-too-small": Mutation(
        "site_sizes.fit_size", "test_no_attempt_opens_until_the_fifth_site_is_back", "not needs", "True"
    ),
    "review-reads-records-before-approval": Mutation(
        "Assessor.review_proposal",
        "test_no_record_is_read_for_a_dry_run_or_before_approval",
        "self._check_consent(policy, run)",
        "[]",
    ),
    "names-dropped-from-a-later-roster": Mutation(
        "submitter._fetch_verified_roster",
        "test_a_later_roster_cannot_drop_the_names",
        "not submitters.has_members",
        "False",
    ),
    "exact-metrics-void-an-approval": Mutation(
        "balance.compute_share_spent",
        "test_an_approval_limits_the_training_although_metrics_are_exact",
        " and (not _is_exact_metrics(use))",
    ),
    "copies-clipped-apart": Mutation(
        "TaskData.find_units",
        "test_dp_sgd_clips_a_record_with_its_copies",
        "self.task._cached.find_copies(examples, check, choose_row_rule(self.task.equal_rows))",
        "None",
    ),
    "copies-evaluated-again": Mutation(
        "TaskEvaluation.open_units", "test_private_evaluation_reads_a_record_once", "records is not None", "False"
    ),
    "copied-contents-missed": Mutation(
        "copies._group", "test_equal_contents_are_copies_only_if_declared", "rule in ('copies', 'assumed')", "False"
    ),
    "likely-copies-counted-apart": Mutation(
        "SurveyStore.read_rules",
        "test_a_site_with_a_budget_assumes_copies_until_it_has_an_answer",
        "survey.has_likely_copies",
        "False",
    ),
    "record-changes-sets-unseen": Mutation(
        "Members.extend",
        "test_a_record_that_may_have_changed_sets_loses_its_protection",
        "_count_common(self.training, held_out) or",
        "False or",
    ),
    "replaced-records-taken-for-new": Mutation(
        "Members.extend",
        "test_a_record_that_may_have_changed_sets_loses_its_protection",
        "min(num_joined, num_left)",
        "0",
    ),
    "augmentation-hides-a-new-split": Mutation(
        "members.name_split", "test_augmentation_does_not_hide_records_that_change_sets", "MAX_REPLACED_SHARE", "1.0"
    ),
    "random-held-out-split-outlasts-its-run": Mutation(
        "members.name_split", "test_only_one_run_relies_on_held_out_records_that_cannot_be_recognised", "{run}", ""
    ),
    "changed-table-keeps-its-statistics": Mutation(
        "statistics.mark_change", "test_statistics_are_reused_until_one_site_changes_its_table", "has_changed *", "0 *"
    ),
    "stale-members-trusted": Mutation(
        "Members.knows", "test_lost_members_are_not_taken_for_none", "_count_additions(self.origin, charged)", "0"
    ),
    "lost-members-forgotten": Mutation(
        "members._choose_origin",
        "test_lost_members_are_not_taken_for_none",
        "_count_additions(digest, charged)",
        "False",
    ),
    "one-cell-refuses-a-noisy-query": Mutation(
        "read_table_records", "test_no_range_makes_a_site_refuse_a_noisy_query", "strict or query.noise is None", "True"
    ),
    "one-cell-refuses-a-noisy-analysis": Mutation(
        "prepare_records", "test_no_category_makes_a_site_refuse_a_noisy_analysis", "query.noise is None", "True"
    ),
    "min-records-counts-fitting-cells": Mutation(
        "QuerySettings.require_records",
        "test_no_range_makes_a_site_refuse_a_noisy_query",
        "query.noise is not None",
        "False",
    ),
    "min-records-counts-usable-records": Mutation(
        "ExposureLimits.require",
        "test_no_category_makes_a_site_refuse_a_noisy_analysis",
        "query.noise is not None",
        "False",
    ),
    "no-min-records-under-noise": Mutation("policy.require_people", "test_min_records_counts_all_people_under_noise"),
    "size-found-by-bisection": Mutation(
        "Query.require_size",
        "test_text_and_the_size_limit_reveal_no_record_of_a_function",
        "if self.noise:",
        "if False:",
    ),
    "text-refuses-a-noisy-query": Mutation(
        "counters._encode_part",
        "test_text_and_the_size_limit_reveal_no_record_of_a_function",
        "strict=query.noise is None",
        "strict=True",
    ),
    "exact-query-reads-under-a-budget": Mutation(
        "require_query_budget", "test_only_a_site_without_a_budget_reports_a_misfit"
    ),
    "dictionary-hides-an-edit": Mutation(
        "RecordsCache._load",
        "test_an_edit_ends_a_noisy_analysis_whatever_the_dictionary_hides",
        "if query.noise else",
        "if False else",
    ),
    "one-cell-fails-training-under-a-budget": Mutation("rows._has_budget", "test_no_cell_makes_private_training_fail"),
    "training-on-a-misfitting-column": Mutation(
        "statistics._check_misfits",
        "test_a_tabular_plan_stops_after_one_query_if_a_site_does_not_fit",
        "if serious:",
        "if False:",
    ),
    "epsilons-add-under-shared-noise": Mutation(
        "bound_several_sites",
        "test_bound_for_several_sites_covers_the_exact_loss",
        "one.unconditional_epsilon",
        "one.training_epsilon",
    ),
    "share-above-the-clip-norm": Mutation(
        "class_weights.read_shares", "test_no_share_exceeds_the_clip_norm", ".clamp(MIN_SHARE, 1.0)", ""
    ),
    "share-from-another-example": Mutation(
        "Capture._run_weighted_loss",
        "test_shares_are_not_taken_from_reordered_examples",
        "args[0].requires_grad",
        "False",
    ),
    "share-from-a-masked-loss": Mutation(
        "_Targets.summarise",
        "test_an_example_that_a_weighted_loss_masks_keeps_the_whole_clip_norm",
        "self.counted * self.coefficients",
        "self.counted",
    ),
    "counted-weights-accepted": Mutation(
        "weighting.require_usable_weights", "test_undeclared_weights_are_refused_whatever_their_values"
    ),
    "fitted-statistics-accepted": Mutation(
        "TorchTask.private_statistic", "test_a_statistic_stops_private_work_until_it_is_declared"
    ),
    "counted-weights-applied": Mutation(
        "WeightRules.select",
        "test_counted_weights_that_the_rehearsal_misses_keep_the_sensitivity",
        "self.is_public",
        "True",
    ),
    "weights-of-the-plan-ignored": Mutation(
        "ClassWeights.run",
        "test_the_weights_of_the_plan_replace_those_of_the_loss",
        "{**kwargs, name: weight}",
        "kwargs",
    ),
    "checkpoint-restores-counted-weights": Mutation(
        "class_weights._is_recomputed", "test_a_checkpoint_cannot_bring_back_the_weights_that_the_plan_replaces"
    ),
    "constant-weights-unnoticed": Mutation(
        "WeightOrigins.has_constant", "test_constant_weights_of_other_losses_need_a_declaration"
    ),
    "weights-of-evaluation-untried": Mutation(
        "try_weights", "test_weights_that_private_evaluation_cannot_use_are_refused"
    ),
    "unstored-result-kept": Mutation("StateStore.discard", "test_a_result_that_was_not_stored_costs_nothing"),
    "stored-result-reopened": Mutation(
        "undo_on_full_disk", "test_a_result_that_remains_keeps_its_charge_closed", " and (not is_stored())", ""
    ),
    "full-disk-repeats-without-end": Mutation(
        "Ledger.find_repeats",
        "test_a_full_disk_gives_at_most_three_more_samples",
        "self._read_repeats().get(index, 0)",
        "0",
    ),
    "class-weights-cancel": Mutation(
        "ClassWeights.run",
        "test_balancing_weights_give_the_gradient_of_pytorch_without_a_warning",
        "_is_mean(kwargs)",
        "False",
    ),
    "class-weights-clipped-away": Mutation(
        "ClassWeights.summarise",
        "test_a_person_is_clipped_to_the_mean_share_of_their_examples",
        "not self._calls",
        "True",
    ),
    "share-outside-the-statistics-bound": Mutation(
        "statistics._add_share",
        "test_the_statistics_carry_the_mean_share_within_their_bound",
        "np.sqrt(1 - deficit ** 2)",
        "1",
    ),
    "charge-unconfirmed": Mutation("Witness.confirm", "test_no_charge_or_release_returns_without_a_receipt"),
    "release-unconfirmed": Mutation(
        "Ledger.release", "test_no_charge_or_release_returns_without_a_receipt", "self.witness.confirm()", "pass"
    ),
    "gap-not-charged": Mutation("Recovery.catch_up", "test_a_restored_ledger_keeps_its_budget", "list(gap.uses)", "[]"),
    "site-never-catches-up": Mutation(
        "LedgerKeeper._catch_up",
        "test_a_restored_site_cannot_spend_its_budget_again",
        "catch_up(sealed)",
        "catch_up(b'')",
    ),
    "fork-counted-once": Mutation("summary.find_gap", "test_both_sides_of_a_fork_count_once", "index < shared", "True"),
    "state-replayed": Mutation("summary.find_gap", "test_old_states_charge_nothing_again", "entry.recovered", "False"),
    "old-charges-dropped": Mutation(
        "Recovery._describe_unknown",
        "test_a_long_ledger_recovers_recent_runs_and_reports_older_ones",
        "not gap.is_complete",
        "False",
    ),
    "unreadable-state-ignored": Mutation(
        "Recovery._describe_unknown", "test_the_server_cannot_forge_a_charge", "summary is None", "False"
    ),
    "state-older-than-counter": Mutation(
        "Recovery._describe_unknown",
        "test_the_counter_exposes_a_server_that_returns_an_old_state",
        "summary.num_entries >= number",
        "True",
    ),
    "state-unpadded": Mutation(
        "summary.encode_summary",
        "test_a_state_shows_neither_content_nor_length",
        "content.ljust(num_bytes, b'\\x00')",
        "content",
    ),
    "gap-ignored": Mutation("Witness.require_no_gap", "test_a_gap_stops_all_that_depends_on_the_history"),
    "gap-not-reviewed": Mutation(
        "Assessor._accept",
        "test_a_site_with_a_gap_in_its_ledger_accepts_no_private_run",
        "ledger.witness.require_no_gap()",
        "pass",
    ),
    "charge-reused-after-restore": Mutation(
        "Ledger.limit_repeats", "test_a_restored_site_does_not_reuse_a_charge_that_is_used_up"
    ),
    "second-update-after-restore": Mutation(
        "ledger._find_work", "test_a_restored_site_sends_no_second_update_under_a_charge", "entries.start", "0"
    ),
    "budget-checked-before-recovery": Mutation(
        "Ledger.charge",
        "test_a_charge_that_waits_is_checked_again_after_a_recovery",
        "self.chain.entries().start == start",
        "True",
    ),
    "damaged-total-used": Mutation(
        "CurveFiles._load",
        "test_no_state_of_the_totals_changes_an_epsilon",
        "checksum == _checksum(name, content)",
        "True",
    ),
    "stale-total-used": Mutation(
        "curves.accumulate",
        "test_no_state_of_the_totals_changes_an_epsilon",
        "reversed(pending)",
        "reversed(pending[:0] if curve else pending)",
    ),
    "total-of-another-ledger-used": Mutation(
        "add_to_total", "test_no_state_of_the_totals_changes_an_epsilon", "{events!r}", "{len(events)}"
    ),
    "total-forgets-earlier-runs": Mutation(
        "RunningTotals._merge",
        "test_totals_cost_what_the_single_charges_do_under_any_limits",
        "self._merged.get(category)",
        "None",
    ),
    "total-merges-splits": Mutation(
        "totals._categorise", "test_totals_cost_what_the_single_charges_do_under_any_limits", "find_origin(use)", "''"
    ),
    "total-merges-units": Mutation(
        "totals._categorise", "test_totals_cost_what_the_single_charges_do_under_any_limits", "use.unit", "'person'"
    ),
    "total-hides-an-exact-release": Mutation(
        "totals._categorise", "test_totals_cost_what_the_single_charges_do_under_any_limits", "any(is_noiseless)", "0"
    ),
    "share-forgets-merged-charges": Mutation(
        "list_study_uses",
        "test_a_study_keeps_its_share_and_its_open_charge_once_it_is_merged",
        "entries.find_charges(runs)",
        "()",
    ),
    "tails-cut-off": Mutation(
        "distribution.compose", "test_no_epsilon_is_below_that_of_dp_accounting", "2 / TAIL_MASS", "2 / 0.001"
    ),
    "state-of-ended-session": Mutation(
        "LedgerKeeper._send_in", "test_a_state_of_an_ended_session_is_not_sent", "session is self._session", "True"
    ),
    "datasets-not-composed": Mutation(
        "Composition._compose_use", "test_undeclared_datasets_spend_one_budget_and_the_chain_is_unchanged"
    ),
    "composed-splits-merged": Mutation(
        "Composition._compose_use",
        "test_two_datasets_with_one_first_split_may_have_moved_apart",
        "not is_own_split",
        "False",
    ),
    "stored-answers-uncharged": Mutation(
        "charge_stored_answers", "test_stored_answers_without_a_charge_are_charged_once"
    ),
    "queries-change-their-dataset": Mutation(
        "NewBudgets.require_confirmed_queries", "test_queries_do_not_change_their_dataset_unconfirmed"
    ),
    "stored-split-not-continued": Mutation(
        "members.move_members", "test_a_stored_site_continues_its_split_and_keeps_its_paid_records"
    ),
    "stored-query-limit-dropped": Mutation(
        "StoredKeys.resolve_tables",
        "test_a_stored_limit_on_queries_limits_the_site",
        "self.query_epsilon is not None",
        "False",
    ),
    "unstated-person-trained": Mutation(
        "PrivacyBudgets.plan_use",
        "test_a_task_without_a_person_is_refused_before_any_charge",
        "raise ConfigError(refusal)",
        "pass",
    ),
    "unstated-person-answered": Mutation(
        "analysis_budget._require_person", "test_a_stored_table_without_a_person_refuses_only_private_work"
    ),
    "changed-person-trained": Mutation(
        "CheckedExamples.__getitem__",
        "test_a_person_who_moves_to_other_indices_is_still_clipped_once",
        "not self.accepts(int(index), example)",
        "False",
    ),
    "stored-tabular-plan-takes-defaults": Mutation(
        "TabularPlan._add_default_defences",
        "test_a_stored_plan_keeps_its_meaning_and_its_text",
        "info.context is STORED or ",
        "",
    ),
    "exact-metrics-under-dp-sgd": Mutation(
        "DatasetSettings.needs_noisy_metrics",
        "test_dp_sgd_brings_noisy_metrics_without_a_budget",
        "self.limited or dp_sgd",
        "self.limited",
    ),
    "plain-update-without-consent": Mutation(
        "Requirements._check_plain", "test_consent_is_explicit_and_covers_one_study", "PLAIN in self.accepted", "True"
    ),
    "strict-site-asked-for-plain-updates": Mutation(
        "exposures._list_plain",
        "test_a_default_site_asks_about_the_default_plan_of_a_small_federation",
        "not site.small_sums",
        "False",
    ),
    "default-budget-lifts-stated-limits": Mutation(
        "Requirements._relies_on_budget",
        "test_only_a_stated_budget_replaces_consent_beside_a_stated_limit",
        "self.has_default_budget",
        "False",
    ),
    "changed-code-run-locally": Mutation(
        "code_approval.require_approved", "test_changed_code_is_not_run", "task in list_changed_tasks(home)", "False"
    ),
    "roster-key-beside-the-server": Mutation(
        "roster_signing.require_other_machine",
        "test_a_real_server_does_not_create_the_roster_key",
        "not is_loopback(address)",
        "False",
    ),
    "database-not-verified": Mutation(
        "postgres_connection.connect",
        "test_another_machine_is_verified_unless_a_mode_is_stated",
        "_needs_verified_tls(parameters)",
        "False",
    ),
    "budget-spent-without-a-site": Mutation(
        "verdict._find_obstacle",
        "test_a_plan_without_a_stated_size_does_not_lose_a_tenth_of_its_sites",
        "10 if waits_for_all else 2",
        "2",
    ),
    "blocked-site-left-behind": Mutation(
        "waiting._choose_limit", "test_whom_a_run_waits_for", "(choose_patience(cohort), True)", "(0.0, False)"
    ),
    "sbatch-without-address": Mutation(
        "checks._validate_address",
        "test_sbatch_needs_an_address_that_the_nodes_can_reach",
        "address == LOCAL_ADDRESS",
        "False",
    ),
    "noise-by-surprise": Mutation(
        "Plan._require_choice_of_privacy",
        "test_hand_tuned_training_gets_no_noise_by_surprise",
        "'privacy' not in self.model_fields_set",
        "False",
    ),
    "two-sites-drop-stated-masks": Mutation(
        "defences._leaves_masks_open",
        "test_two_sites_never_drop_a_stated_defence",
        "not plan.leaves_protection_open",
        "False",
    ),
    "copy-replaces-session": Mutation("copies.refuse_copy", "test_a_session_that_answers_is_kept"),
    "reported-epsilon-falls": Mutation(
        "privacy_reports.save_report",
        "test_a_reported_epsilon_never_falls",
        "max(report.training_epsilon, earlier['training_epsilon'])",
        "report.training_epsilon",
    ),
    "exact-epsilon-reported": Mutation(
        "size.state_run", "test_similar_sites_report_the_same_epsilon_in_every_round", "terms is None", "True"
    ),
    "reported-steps-not-rounded": Mutation(
        "size._round_event",
        "test_similar_sites_report_the_same_epsilon_in_every_round",
        "event.steps != terms.steps",
        "False",
    ),
    "reported-noise-not-rounded": Mutation(
        "size._round_event",
        "test_calibrated_noise_does_not_show_in_the_report",
        "event.noise_multiplier != terms.noise_multiplier",
        "False",
    ),
    "exceeded-target-caps-the-report": Mutation(
        "size.state_run", "test_a_target_that_was_exceeded_is_no_ceiling", "spent <= ceiling", "True"
    ),
    "strict-site-trusts-a-plain-plan": Mutation(
        "size.read_public_terms",
        "test_only_a_site_that_sends_plain_updates_reports_the_exact_epsilon",
        "'none' in policy.for_task(plan.task).protections",
        "True",
    ),
    "later-proposal-probes-epsilon": Mutation(
        "StudyGate.find_public_terms",
        "test_a_later_proposal_cannot_probe_the_epsilon",
        "in history.proposals",
        "in reversed(history.proposals)",
    ),
    "heartbeat-counts-steps": Mutation(
        "SessionExit._hide_steps",
        "test_heartbeats_show_progress_but_no_steps",
        "progress=self._num_advances",
        "progress=beat.progress",
    ),
    "exact-cost-in-refusal": Mutation(
        "DatasetSettings.require",
        "test_sites_of_similar_sizes_send_the_same_refusal",
        "round_up(after - before)",
        "after - before",
    ),
    "messages-not-recorded": Mutation("StudyGate.note_message", "test_the_report_describes_recorded_messages"),
    "unbounded-message-record": Mutation(
        "Histories.find_news",
        "test_a_server_cannot_fill_the_record_with_refusals",
        "len(texts) > MAX_TEXTS",
        "False",
    ),
    "exact-noise-levels": Mutation(
        "AutoTune._report",
        "test_the_noise_levels_do_not_show_the_exact_size",
        "_round_noise(extras[NOISE] / [1, gain])",
        "extras[NOISE] / [1, gain]",
    ),
    "finetuning-not-frozen": Mutation(
        "lightning_callbacks.select_finetuning", "test_finetuning_equals_fit", "'BaseFinetuning'", "'Other'"
    ),
    "training-changes-unreported": Mutation(
        "review.list_training_notices",
        "test_operator_and_approver_see_each_change_once",
        "TrainingChanges(warnings, notes)",
        "TrainingChanges()",
    ),
    "targets-not-renumbered": Mutation(
        "torch_classes.renumber", "test_a_site_trains_and_evaluates_as_if_it_had_the_runs_numbers", "not table", "True"
    ),
    "unknown-class-accepted": Mutation(
        "class_names.review_classes",
        "test_an_objection_is_the_same_whichever_class_causes_it",
        "numbering.status == CONFLICT",
        "False",
    ),
    "class-lists-unlimited": Mutation(
        "class_names._may_answer",
        "test_a_series_of_lists_does_not_reveal_the_classes",
        "len(answers) >= MAX_ANSWERS",
        "False",
    ),
    "class-names-change-in-a-run": Mutation(
        "class_names.review_classes", "test_the_names_of_a_run_cannot_change", "accepted != labels", "False"
    ),
    "model-file-replaces-reviewed-names": Mutation(
        "class_names.choose_run_labels",
        "test_a_model_file_cannot_replace_the_reviewed_names",
        "outer is None",
        "not outer",
    ),
    "site-with-fewer-classes-accepted": Mutation(
        "objections.is_outranked", "test_without_names_a_site_objects_unless_it_names_every_output"
    ),
    "open-question-ignored": Mutation(
        "class_numbering.compare_classes",
        "test_an_open_question_is_an_objection_and_counts_against_the_limit",
        "any((result.doubt for _, result in results))",
        "False",
    ),
    "lookup-in-the-loss-renumbered": Mutation(
        "target_probe.TargetProbe._trace",
        "test_aligned_folders_are_not_renumbered_again",
        "outputs == list(range(len(labels)))",
        "True",
    ),
    "edited-samples-renumbered": Mutation(
        "class_numbers._read_own_names",
        "test_aligned_folders_are_not_renumbered_again",
        "not _follows_folders(dataset)",
        "False",
    ),
    "mapped-column-renumbered": Mutation(
        "class_numbers._read_own_names",
        "test_aligned_columns_are_not_renumbered_again",
        "replace(stored, doubt=_COLUMN_DOUBT)",
        "stored",
    ),
    "one-set-renumbered": Mutation(
        "class_numbering.compare_classes",
        "test_a_site_objects_to_evidence_of_other_numbers",
        "stored is None or result.status == UNKNOWN",
        "False",
    ),
    "class-weights-compared": Mutation(
        "base_state._list_base_buffers",
        "test_class_weights_beside_frozen_parameters_are_not_compared",
        "_is_library_layer(owner)",
        "True",
    ),
    "written-pages-released": Mutation(
        "file_views.release_pages",
        "test_hashing_keeps_a_write_to_a_mapped_tensor",
        "find_file_views({'': (start, num_bytes)})",
        "True",
    ),
    "export-keeps-the-tasks-names": Mutation(
        "torch_classes.name_outputs", "test_a_class_label_column_names_the_model_and_its_export"
    ),
    "repeated-class-names-answered": Mutation(
        "class_names._may_answer",
        "test_repeated_names_in_a_wider_list_do_not_reveal_the_classes",
        "len(set(asked)) < len(asked)",
        "False",
    ),
    "noise-passes-for-signal": Mutation("statistics.lacks_signal", "test_pure_noise_raises_an_alarm"),
    "stated-noise-is-trusted": Mutation(
        "statistics.lacks_signal",
        "test_pure_noise_raises_an_alarm",
        "math.sqrt(np.mean(np.square([*histograms.values()])))",
        "0.0",
    ),
    "byzantine-site-hides-the-signal": Mutation(
        "statistics.lacks_signal", "test_a_byzantine_site_cannot_hide_the_signal_from_a_median", "_ROBUST_HEIGHT", "1.0"
    ),
    "byzantine-site-fakes-divergence": Mutation(
        "divergence._combine", "test_one_site_cannot_fake_divergence_under_a_robust_rule", "[num_byzantine:]", ""
    ),
    "masked-sum-pauses-a-robust-run": Mutation(
        "pausing.find_cause", "test_a_masked_sum_cannot_pause_a_robust_run", "uses_median(plan)", "False"
    ),
    "futile-run-goes-on": Mutation("pausing.pause_if_futile", "test_pure_noise_pauses_a_run_until_it_is_resumed"),
    "other-code-trains": Mutation(
        "CodeReporter.report",
        "test_same_code_stops_a_site_before_it_trains",
        "assignment.code_sha256 not in ('', code_sha256)",
        "False",
    ),
    "version-text-unchecked": Mutation(
        "code.filter_libraries",
        "test_only_versions_of_known_libraries_are_decoded",
        "_VERSION.fullmatch(version)",
        "version",
    ),
    "base-state-unchecked": Mutation("base_state.require_base_state", "test_a_base_with_other_state_is_refused"),
    "base-state-not-reviewed": Mutation(
        "base_state.review_base", "test_a_site_with_other_scales_objects_before_round_1", "not difference", "True"
    ),
    "rehearsal-without-the-real-step": Mutation(
        "rehearsal.rehearse", "test_the_rehearsal_takes_the_path_of_training", "runner.any(has_failed)", "False"
    ),
    "machine-errors-blamed-on-values": Mutation(
        "_find_evident_fault", "test_a_broken_machine_is_refused_before_the_charge"
    ),
    "no-check-after-a-round": Mutation(
        "Rehearsals.note_example", "test_a_machine_that_breaks_in_a_round_sends_nothing_and_is_not_charged_again"
    ),
    "unsuitable-values-refuse": Mutation(
        "_find_traced_fault",
        "test_a_task_that_synthetic_values_may_not_suit_still_trains",
        "outcome.reads.branched",
        "False",
    ),
    "no-bounds-check": Mutation(
        "BoundsCheck.__torch_dispatch__",
        "test_values_are_rejected_as_on_a_cpu",
        "list_valid_arguments(name, given, kwargs or {})",
        "()",
    ),
    "outer-products-need-a-compiler": Mutation(
        "multiply_batched", "test_dp_sgd_needs_no_compiler_for_a_head_with_one_output", "left.shape[-1] == 1", "False"
    ),
    "no-approval": Mutation(
        "StudyGate._require_consent",
        "test_nothing_is_admitted_or_sent_before_approval",
        "history.find_approved(run)",
        "latest",
    ),
    "withdrawn-member-serves": Mutation(
        "StudyGate.admit_service", "test_a_withdrawn_site_refuses_a_server_that_calls_it_anyway"
    ),
    "outdated-approval-recorded": Mutation(
        "decisions.approve_study",
        "test_a_decision_on_an_outdated_state_changes_nothing",
        "study.revision if revision is None else revision",
        "study.revision",
    ),
    "budget-per-charge": Mutation(
        "DatasetSettings.require",
        "test_the_budget_is_of_all_runs_together_and_each_dataset_has_its_own",
        "after <= self.max_epsilon",
        "alone <= self.max_epsilon",
    ),
    "doubled-sample-rate": Mutation(
        "PoissonSampler.draw", "test_sizes_have_the_mean_and_the_variance_of_poisson_sampling", "2 ** 64", "2 ** 65"
    ),
    "too-few-honest-sites": Mutation("SumPolicy._check_size", "test_masked_sums_against_the_policy_get_no_key"),
    "no-committee-masks": Mutation(
        "contribution.contribute",
        "test_each_upload_of_an_update_has_fresh_masks",
        "stream.words(words.nbytes // WORD.itemsize).view(words.dtype)",
        "0",
    ),
    "no-metric-noise": Mutation(
        "evaluation._sum_with_noise",
        "test_count_and_clipped_sums_have_the_charged_noise",
        "gaussian_noise.add_noise(",
        "(lambda *_: None)(",
    ),
    "error-text-sent": Mutation(
        "redact_error", "test_why_it_ended_is_for_the_site_s_log_alone", "type(error).__name__", "repr(error)"
    ),
    "single-examples-not-required": Mutation(
        "SurveyStore.read_rules",
        "test_the_key_is_among_the_rules_of_every_task",
        "policy.one_example_at_a_time",
        "False",
    ),
    "required-path-not-taken": Mutation(
        "validation.choose_path",
        "test_only_the_audited_code_handles_records",
        "get_data_rules().one_example_at_a_time",
        "False",
    ),
    "required-path-cached": Mutation(
        "_may_cache", "test_only_the_audited_code_handles_records", "get_data_rules().one_example_at_a_time", "False"
    ),
    "required-path-evaluates-groups": Mutation(
        "SeparateEvaluation.evaluate_many",
        "test_only_the_audited_code_handles_records",
        "get_data_rules().one_example_at_a_time",
        "False",
    ),
    "required-path-evaluates-from-cache": Mutation(
        "WholeModel.open_cache",
        "test_only_the_audited_code_handles_records",
        "get_data_rules().one_example_at_a_time",
        "False",
    ),
    "pass-as-large-as-its-sample": Mutation(
        "Route.fill",
        "test_a_record_changes_no_bit_of_another_gradient",
        "for chosen, slots in",
        "size = max(2, len(rows))\nfor chosen, slots in",
    ),
    "slots-filled-in-order": Mutation(
        "slots.assign_slots", "test_a_record_changes_no_bit_of_another_gradient", "not classes.any()", "True"
    ),
    "empty-slots-count": Mutation(
        "units._mark_slots", "test_a_graph_freezes_nothing", "np.zeros(size, bool)", "np.ones(size, bool)"
    ),
    "no-trace-before-a-step": Mutation("GraphEngine.begin_step", "test_a_graph_freezes_nothing"),
    "changed-code-keeps-its-graph": Mutation(
        "GraphEngine._trace_again",
        "test_a_graph_freezes_nothing",
        "trace.obstacle or not _has_same_end(recording, graph)",
        "False",
    ),
    "person-added-in-order-of-passes": Mutation(
        "PersonSums._add_passes",
        "test_a_record_changes_no_bit_of_another_gradient",
        "np.argsort(positions)",
        "np.argsort(positions // 3, kind='stable')",
    ),
    "tabular-rows-in-one-product": Mutation(
        "network._multiply_rows",
        "test_other_rows_change_no_bit_of_a_rows_outputs",
        "(np.ascontiguousarray(values_RI)[:, None] @ weights_IO)[:, 0]",
        "values_RI @ weights_IO",
    ),
    "records-move-among-replicas": Mutation(
        "Share.select",
        "test_a_unit_goes_to_the_same_replica_whoever_else_is_sampled",
        "sample % self.ranks.num_replicas",
        "np.arange(len(sample)) % self.ranks.num_replicas",
    ),
    "failed-record-sends-other-replicas-alone": Mutation(
        "Feed._list_attempts",
        "test_an_added_record_changes_no_bit_of_the_other_gradients_on_two_ranks",
        "*route.fill(np.arange(1), size), single",
        "single",
    ),
    "required-path-runs-blocks-of-rows": Mutation(
        "choose_block_rows",
        "test_a_policy_can_require_one_row_per_pass",
        "get_data_rules().one_example_at_a_time",
        "False",
    ),
    "own-code-evades-required-path": Mutation(
        "find_own_code_obstacle",
        "test_a_task_with_its_own_private_code_is_refused_before_the_charge",
        "get_data_rules().one_example_at_a_time",
        "False",
    ),
    "training-without-bounds-check": Mutation(
        "Runner.forward",
        "test_no_kernel_of_a_private_release_gets_a_bad_value",
        "next(self.model.parameters()).device",
        "torch.device('meta')",
    ),
    "evaluation-without-bounds-check": Mutation(
        "SeparateEvaluation._run_pass",
        "test_no_kernel_of_a_private_release_gets_a_bad_value",
        ", check_indices(self._batches.device)",
        "",
    ),
    "graph-without-bounds-check": Mutation(
        "Recorder._restrict", "test_no_kernel_of_a_private_release_gets_a_bad_value", "return valid", "return values"
    ),
    "loop-without-bounds-check": Mutation(
        "program._loop",
        "test_no_kernel_in_a_custom_operator_of_a_graph_gets_a_bad_value",
        ", check_indices(device)",
        "",
    ),
    "histograms-without-bounds-check": Mutation(
        "torch_columns._open_reader",
        "test_no_kernel_gets_a_bad_value_while_the_columns_are_measured",
        ", check_indices(task.checked_device)",
        "",
    ),
    "cache-keeps-substituted-values": Mutation(
        "CachedCalls._record",
        "test_the_cache_keeps_nothing_of_a_record_with_a_bad_value",
        "with check_indices(",
        "with suppress() or (",
    ),
    "substituted-values-count": Mutation(
        "BoundsCheck.__exit__", "test_values_are_rejected_as_on_a_cpu", "self._replaced.values()", "()"
    ),
    "training-with-tf32": Mutation(
        "accumulator.accumulate", "test_no_private_pass_may_use_tf32", ", disable_tf32(within.device)", ""
    ),
    "evaluation-with-tf32": Mutation(
        "SeparateEvaluation._run_pass", "test_no_private_pass_may_use_tf32", "disable_tf32(self._batches.device), ", ""
    ),
    "cudnn-keeps-tf32": Mutation(
        "disable_tf32", "test_cudnn_has_no_tf32_until_the_last_block_ends", "device.type == 'cuda'", "False"
    ),
    "sharding-rounds-raw-columns": Mutation(
        "apply_fsdp",
        "test_sharding_does_not_round_raw_columns",
        "cast_forward_inputs=False",
        "cast_forward_inputs=True",
    ),
    "used-metadata-is-dropped": Mutation(
        "metadata.ignores_metadata", "test_each_example_has_the_gradient_of_its_own_metadata", "not reads and ", ""
    ),
    "graph-unchecked": Mutation(
        "GraphEngine.check",
        "test_a_faulty_rule_never_gets_the_records",
        "self._find_obstacle(graph, size, state)",
        "''",
    ),
    "graph-not-compared-with-autograd": Mutation(
        "checks.matches", "test_a_faulty_rule_never_gets_the_records", "distance <= tolerance * (norm + floor)", "True"
    ),
    "neighbours-unchecked": Mutation(
        "checks.keeps_even_rows", "test_a_faulty_rule_never_gets_the_records", "return False", "pass"
    ),
    "neighbours-without-nan": Mutation(
        "GraphEngine._find_obstacle", "test_a_faulty_rule_never_gets_the_records", "_spoil_values(other)", "other"
    ),
    "hidden-read-unnoticed": Mutation(
        "GraphEngine._find_obstacle",
        "test_a_value_that_bypasses_the_recorder_is_noticed",
        "recording.describe() != constants",
        "False",
    ),
    "product-reads-the-next-row": Mutation(
        "products.protect_rows",
        "test_nan_stays_in_its_example_although_the_kernel_reads_the_next_row",
        "mixes_rows(device, dtype)",
        "False",
    ),
    "slots-not-compared": Mutation("_Comparison._divide", "test_a_record_changes_no_bit_of_another_gradient"),
    "loop-on-views-of-the-pass": Mutation(
        "program._loop", "test_a_custom_operator_cannot_reach_the_memory_of_others", ".clone()", ""
    ),
    "write-to-shared-memory": Mutation(
        "Recorder._prepare_write",
        "test_the_trial_names_what_could_mix_examples",
        "self._join_sources(operands) & EXAMPLE",
        "False",
    ),
    "empty-memory-not-zeroed": Mutation(
        "program._fill", "test_memory_that_no_operator_has_written_is_zero", "fill_(value)", "fill_(value or torch.nan)"
    ),
    "record-in-a-trace": Mutation(
        "synthetic.imitate",
        "test_a_graph_is_traced_and_checked_without_a_record_or_a_trained_weight",
        "synthesize(batch, fill, seed)",
        "batch",
    ),
    "trial-with-equal-examples": Mutation(
        "GraphEngine._find_obstacle",
        "test_a_value_that_bypasses_the_recorder_is_noticed",
        "_change_values(graph.single)",
        "graph.single",
    ),
    "graph-checked-with-the-server-s-weights": Mutation(
        "GraphEngine.open_trial",
        "test_a_graph_is_traced_and_checked_without_a_record_or_a_trained_weight",
        "randomize(",
        "partial(randomize, ",
    ),
    "changed-calls-unnoticed": Mutation(
        "CallLog.matches", "test_a_comparison_of_calls_misses_no_change", "return is_same", "return True"
    ),
    "later-log-unnoticed": Mutation(
        "GraphEngine._trace_again",
        "test_a_log_that_starts_in_a_later_round_gets_each_example",
        "_is_any_alive(recording.storages)",
        "False",
    ),
    "log-in-a-graph": Mutation(
        "GraphEngine._build", "test_training_logs_each_example_once", "_is_any_alive(kept)", "False"
    ),
    "module-outlives-its-run": Mutation("TaskDpSgd.begin_run", "test_a_new_run_trains_the_module_that_is_built_now"),
    "ctc-target-out-of-range": Mutation("check_ctc_targets", "test_a_ctc_target_out_of_range_counts_as_zero"),
    "large-record-kills-a-round": Mutation(
        "BatchSearch.run",
        "test_a_record_for_which_linux_could_kill_a_charged_round_is_refused",
        " or self._may_be_killed",
        "",
    ),
    "masks-hide-another-update-after-restart": Mutation(
        "masking.mask",
        "test_a_masked_update_is_made_again_from_the_seeds_but_never_of_another_update",
        "digest != state.masked_digest",
        "False",
    ),
    "removed-mode-accepted": Mutation(
        "SumPolicy._check_settings", "test_removed_modes_get_no_key_under_any_policy", "mode is not Mode.MASKS or "
    ),
    "committee-downgrade": Mutation(
        "Contributor._decode",
        "test_no_policy_accepts_another_protocol_or_rule_version",
        "encoded.version != PROTOCOL_VERSION",
        "False",
    ),
    "member-serves-another-protocol": Mutation(
        "CommitteeJob.from_bytes",
        "test_no_policy_lets_a_member_serve_in_another_protocol",
        "reader.number(1) != PROTOCOL_VERSION",
        "reader.number(1) < 0",
    ),
    "roster-signed-without-names": Mutation(
        "roster_signing.draft",
        "test_the_server_cannot_have_a_roster_signed_without_the_names",
        "read_known_members(home, operator_key, federation)",
        "None",
    ),
    "split-change-not-stored": Mutation("store_key", "test_the_key_changes_once_with_a_warning_and_keeps_its_secret"),
    "split-change-unchecked": Mutation(
        "require_valid_split", "test_exact_metrics_do_not_read_records_that_were_trained_on_privately"
    ),
    "charge-under-a-lost-key": Mutation(
        "read_settled_key",
        "test_nothing_is_charged_under_a_key_that_has_yet_to_be_recovered",
        "key.revision == LOST",
        "False",
    ),
    "retired-key-weakens-policy": Mutation(
        "SecAggSettings.find_strict_key",
        "test_a_retired_key_still_makes_the_site_strict",
        "self.model_fields_set | self._retired",
        "self.model_fields_set",
    ),
    "retired-key-escapes-signature": Mutation(
        "attribution.find_mismatch",
        "test_a_signature_covers_a_retired_key_that_had_an_effect",
        "signed_plan.retired != study.settings.retired",
        "False",
    ),
    "retired-run-continues": Mutation(
        "end_retired_runs", "test_an_unfinished_run_ends_and_keeps_its_rounds_models_and_epsilon"
    ),
    "retired-run-resumes": Mutation("require_not_retired", "test_a_finished_run_stays_finished_and_cannot_go_on"),
    "client-of-another-version": Mutation(
        "results._require_version", "test_a_client_of_another_version_can_neither_submit_nor_change_a_plan"
    ),
    "site-follows-another-version": Mutation(
        "ServerConnection._check_version",
        "test_nothing_is_handled_before_the_version_is_known",
        "require_compatible(",
        "print(",
    ),
    "retired-study-gets-work": Mutation(
        "terms.find_retirement", "test_a_retired_run_keeps_its_charges_and_loses_its_reservation"
    ),
    "work-without-a-proposal": Mutation(
        "gate._require_proposed",
        "test_work_without_a_proposal_is_refused_under_any_policy",
        "latest is None or not latest.request_json",
        "False",
    ),
    "noisy-metrics-pass-for-exact": Mutation(
        "SiteWorker._choose_default_evaluation",
        "test_a_server_that_omits_the_schedule_of_evaluations_gets_no_metrics",
        "not assignment.evaluation_every or ",
    ),
    "removed-mode-forgets-its-unmasking": Mutation(
        "deserialise_state",
        "test_unmasked_round_stays_spent",
        "Stage.REVEALED if table['stage'] == Stage.REVEALED else ",
    ),
    "client-trusts-another-version": Mutation(
        "require_same_version", "test_nothing_is_sent_to_a_server_of_another_version"
    ),
    "rejections-without-evidence": Mutation(
        "CommitteeJob.from_bytes",
        "test_a_job_cannot_count_rejected_uploads",
        "reader.take(len(_RESERVED)) != _RESERVED",
        "not reader.take(len(_RESERVED))",
    ),
    "earlier-rule-accepted": Mutation(
        "RoundDescriptor.verify",
        "test_no_policy_accepts_another_protocol_or_rule_version",
        "self.rule_version != RULE_VERSION",
        "False",
    ),
    "server-admits-another-version": Mutation(
        "session._require_version", "test_the_site_and_the_site_list_say_who_must_upgrade"
    ),
}
GUARDS = {mutation.test for mutation in MUTATIONS.values()}


class Outdated(Exception):
    """A mutation no longer fits the code."""


@cache
def _read_files(root, *, tests):
    if tests:
        paths = list((root / "tests").rglob("test_*.py"))
    else:
        packages = [path for path in root.iterdir() if (path / "__init__.py").exists() and path.name not in NOT_SOURCE]
        paths = [*root.glob("*.py"), *(path for package in packages for path in package.rglob("*.py"))]
    return {path: path.read_text() for path in sorted(paths)}


def _list_functions(node, prefix):
    for child in node.body:
        if isinstance(child, ast.ClassDef):
            yield from _list_functions(child, f"{prefix}.{child.name}")
        elif isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield f"{prefix}.{child.name}", child


def _require_one(found, name):
    if len(found) != 1:
        places = [str(path) for path, *_ in found]
        raise Outdated(f"expected one definition of {name}, found {places}: correct it in tests/support/mutations.py")
    return found[0]


def find_test(root, mutation):
    """Return the node id of a mutation's test."""
    found = [(path,) for path, text in _read_files(root, tests=True).items() if f"def {mutation.test}(" in text]
    [path] = _require_one(found, mutation.test)
    return f"{path.relative_to(root)}::{mutation.test}"


def find_function(root, mutation):
    """Return the path of the file that a mutation changes, its syntax tree, and the function in that tree."""
    *_, owner, name = ("", *mutation.function.split("."))
    found = []
    for path, text in _read_files(root, tests=False).items():
        if f"def {name}(" in text and (owner in ("", path.stem) or f"class {owner}" in text):
            module = ast.parse(text)
            for dotted, node in _list_functions(module, f".{path.stem}"):
                if dotted.endswith(f".{mutation.function}"):
                    found.append((path, module, node))
    return _require_one(found, mutation.function)


def mutate(root, mutation):
    """Return the path of the file that a mutation changes, and its text with the fault."""
    path, module, node = find_function(root, mutation)
    body = ast.unparse(node.body)
    if mutation.old not in body:
        raise Outdated(f"{mutation.function} has no {mutation.old!r}: correct it in tests/support/mutations.py")
    node.body = ast.parse(body.replace(mutation.old, mutation.new) if mutation.old else "return None").body
    return path, ast.unparse(module)


def _copy_checkout(folder):
    """Copy the checkout and its compiled extensions to a folder that is named like the package."""
    copy = folder / "foedus"
    names = git(ROOT, "ls-files", "--cached", "--others", "--exclude-standard")
    extensions = [
        path for pattern in ("aggregators/compute/*.so", "privacy/committee/mpc/*.so") for path in ROOT.glob(pattern)
    ]
    for path in [ROOT / name for name in names] + extensions:
        if path.is_file():
            target = copy / path.relative_to(ROOT)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(path, target)
    return copy


def _run_tests(copy, arguments, *, forks=True):
    """Run pytest without slow cases in the copy. Return (a test failed, the process)."""
    report = copy.with_name("report.xml")
    report.unlink(missing_ok=True)
    options = ["-q", "--tier=quick", "--tier=middle", "--no-fork", f"--junitxml={report}", *arguments]
    command = [sys.executable, Path(__file__).with_name("run_code.py"), f"import pytest; exit(pytest.main({options}))"]
    if not forks:  # with this file on the stack, all tests would be one program that shares its split_records
        command = [Path(sys.executable).with_name("pytest"), *options]
    environment = os.environ | {"PYTHONPATH": str(copy.parent)}
    done = subprocess.run(command, cwd=copy, env=environment, capture_output=True, text=True, check=False)
    # An error in an import or a fixture does not show that the test notices the fault.
    failed = report.exists() and ElementTree.parse(report).find(".//failure") is not None  # noqa: S314
    return failed, done


def _try_fault(copies, fault, test):
    """Run a mutation's test with its fault, in a copy that no other fault is using."""
    path, text = fault
    copy = copies.get()
    try:
        target = copy / path.relative_to(ROOT)
        original = target.read_text()
        target.write_text(text)
        failed, done = _run_tests(copy, ["--exitfirst", test])
        target.write_text(original)
    finally:
        copies.put(copy)
    return failed, done


def try_faults(chosen, jobs):
    """Yield the name of each mutation, and whether its test notices it."""
    tests = {name: find_test(ROOT, mutation) for name, mutation in chosen.items()}
    faults = [mutate(ROOT, mutation) for mutation in chosen.values()]  # an outdated one fails before any test runs
    os.environ["PYTHONSAFEPATH"] = "1"
    if sys.platform == "linux":
        fork_server.install(LIBRARIES)
    with tempfile.TemporaryDirectory(prefix="foedus-mutations-") as folder, ThreadPoolExecutor(jobs) as pool:
        distinct = sorted(set(tests.values()))
        shares = [distinct[job::jobs] for job in range(min(jobs, len(distinct)))]
        folders = [_copy_checkout(Path(folder, str(job))) for job in range(len(shares))]
        for _, control in pool.map(partial(_run_tests, forks=False), folders, shares):
            if control.returncode != 0:
                sys.exit(f"{control.stdout}{control.stderr}\nThe tests must pass without any fault.")
        copies = queue.SimpleQueue()
        for copy in folders:
            copies.put(copy)
        outcomes = pool.map(partial(_try_fault, copies), faults, tests.values())
        with closing(outcomes):  # cancels the remaining faults after an interrupt
            for name, (failed, done) in zip(chosen, outcomes, strict=True):
                print(f"{'caught' if failed else 'MISSED'}  {name}  {tests[name]}", flush=True)
                if not failed:
                    print(done.stdout[-2000:], done.stderr[-2000:], flush=True)
                yield name, failed


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="the mutations to try (default: all)")
    parser.add_argument("--jobs", type=int, default=min(4, os.cpu_count() or 1))
    parser.add_argument("--resume", metavar="COMMIT", help="leave out the faults caught at this commit or later")
    options = parser.parse_args()
    if unknown := sorted(set(options.names) - set(MUTATIONS)):
        sys.exit(f"unknown mutations {unknown}; choose from {', '.join(MUTATIONS)}")
    progress, names = Progress(ROOT, PROGRESS), set(options.names or MUTATIONS)
    caught = names & progress.list_done(options.resume) if options.resume else set()
    chosen = {name: mutation for name, mutation in MUTATIONS.items() if name in names - caught}
    for name, is_caught in try_faults(chosen, options.jobs):
        progress.add(name, "passed" if is_caught else "failed")
        if is_caught:
            caught.add(name)
    print(f"{len(caught)} of {len(names)} faults were caught")
    return 0 if caught == names else 1


if __name__ == "__main__":
    sys.exit(main())
