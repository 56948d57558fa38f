"""Infer from a metric's name whether lower or higher values are better."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Literal

GLOBAL_PREFIX = "global/"  # in a personalised run, the global model's metrics, beside those of the personal model
POOLED_PREFIX = "pooled/"  # under a robust rule, the pooled metrics, beside the medians over sites


def _compile(names: str) -> re.Pattern[str]:
    """Match any of the names as a word, with an optional fused prefix or number: ``valloss``, ``map50``."""
    alternatives = "|".join(names.replace("_", "_?").split())
    return re.compile(rf"(?<![a-z])(?:val|valid|eval|test|train|dev|mean|avg)?(?:{alternatives})(?![a-z])")


_LOWER = _compile(
    """
    loss losses log_loss err errors? cost [nr]?mse n?rmse r?msle rmsd rmspe n?mae medae [sw]?mape wape mase
    nll b?ce cross_entropy xent perplexity ppl bp[bcd] bits_per deviance brier hinge huber pinball crps
    kld? divergence wer cer eer ece fpr fnr false_(?:positive|negative|alarm)s? misclassification regret
    fid lpips hausdorff hd95 assd
    """
)
_HIGHER = _compile(
    """
    b?acc accuracy auc auroc auprc aupr roc_auc pr_auc f1 f_beta f_score f_measure precision recall sensitivity
    specificity tpr tnr ppv npv m?ap m?iou dice dsc jaccard r2 r_squared explained_variance mcc matthews kappa
    pearsonr? spearmanr? correlation c_index concordance (?:sacre)?bleu rouge(?:l|lsum)? meteor chrf exact_match
    ndcg mrr hit_rate psnr ssim reward (?:log)?likelihood
    """
)
_PER_EXAMPLE = re.compile(r"token_f1|(?:precision|recall|ap)_at_(?:\d+|k)$")
_NOT_MEANS = _compile(
    """
    n?rmse rmsle rmsd rmspe root_mean median medae wape wmape mase perplexity ppl wer cer eer ece fpr fnr fid
    auc auroc auprc aupr roc_auc pr_auc f1 f_beta f_score f_measure precision recall sensitivity specificity
    tpr tnr ppv npv m?ap miou bacc balanced macro r2 r_squared explained_variance mcc matthews kappa
    pearsonr? spearmanr? correlation c_index concordance (?:sacre)?bleu
    """
)
_NEGATED = re.compile(r"^(?:(?:val|valid|validation|eval|test|train|dev|mean|avg)_)*(?:neg|negative)_")
# These words can reverse the meaning of a known name, as in "accuracy_drop" or "loss_reduction".
_AMBIGUOUS = _compile(
    """
    drop gap gain diff difference delta change reduction decrease increase improvement degradation disparity
    savings? free skill std stdev stddev stderr sd var variance minus inv inverse no non neg negative
    """
)
_REGRESSION_ERROR = _compile("[nr]?mse n?rmse n?mae medae [sw]?mape")
# These words leave the direction of a known name as it is.
_QUALIFIERS = _compile(
    """
    val valid validation eval test train dev global pooled epoch mean avg average median macro micro weighted balanced
    binary multiclass multilabel top at k score rate root rms squared absolute neg negative log per example character
    token word pixel [mnsl]
    """
)


def is_standard_name(metric: str) -> bool:
    """Return whether the whole name implies its direction, and not just a part of it as in ``map_bias``."""
    goal = infer_goal(metric)
    name = _to_snake_case(metric)
    if goal is None:
        return False
    if _LOWER.search(name) and _HIGHER.search(name) and not name.endswith("_loss"):
        return False
    return not re.search("[a-z]", _QUALIFIERS.sub("", _HIGHER.sub("", _LOWER.sub("", name))))


@lru_cache(maxsize=256)
def infer_goal(metric: str) -> Literal["min", "max"] | None:
    """Return the direction of a well-known metric, or None if the name is unknown or ambiguous."""
    name, negated = _NEGATED.subn("", _to_snake_case(metric))
    if _AMBIGUOUS.search(_HIGHER.sub("", _LOWER.sub("", name))):
        return None
    lower = bool(_LOWER.search(name))
    higher = bool(_HIGHER.search(name)) and not name.endswith(("_loss", "_error"))  # "dice_loss" is a loss
    if _REGRESSION_ERROR.search(name) and set(_HIGHER.findall(name)) <= {"map", "ap"}:
        higher = False  # a regression has no average precision, so this is a quantity such as arterial pressure
    if lower == higher:
        return None
    if negated and not re.search("likelihood|log_loss|error|deviance|brier|mse|mae", name):
        return None  # "negative_recall" may be the recall of the negative class
    return "min" if lower != bool(negated) else "max"


def declares_mean(metric: str) -> bool:
    """Return whether the name has "per_example", which declares a mean over examples."""
    return "per_example" in _to_snake_case(metric)


def needs_whole_dataset(metric: str) -> bool:
    """Guess from the name that a metric is not a mean. This serves only hints."""
    name = _to_snake_case(metric)
    if declares_mean(metric) or _PER_EXAMPLE.search(name):
        return False
    return bool(_NOT_MEANS.search(name))


def _to_snake_case(metric: str) -> str:
    camel_split = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", metric.replace("IoU", "Iou"))
    return re.sub(r"[^a-z0-9]+", "_", camel_split.lower())
