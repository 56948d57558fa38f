"""Infer from a metric's name whether lower or higher values are better, and whether it is a mean over examples."""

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
    kld? divergence wer cer eer ece fpr fnr false_(?:positive|negative)s? misclassification regret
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
_PER_EXAMPLE = re.compile(r"per_example|token_f1|(?:precision|recall|ap)_at_(?:\d+|k)$")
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


@lru_cache(maxsize=256)
def infer_goal(metric: str) -> Literal["min", "max"] | None:
    """Return the direction of a well-known metric, or None if the name is unknown or ambiguous."""
    name, negated = _NEGATED.subn("", _to_snake_case(metric))
    if _AMBIGUOUS.search(_HIGHER.sub("", _LOWER.sub("", name))):
        return None
    lower = bool(_LOWER.search(name))
    higher = bool(_HIGHER.search(name)) and not name.endswith(("_loss", "_error"))  # "dice_loss" is a loss
    if lower == higher:
        return None
    if negated and not re.search("likelihood|log_loss|error|deviance|brier|mse|mae", name):
        return None  # "negative_recall" may be the recall of the negative class
    return "min" if lower != bool(negated) else "max"


def needs_whole_dataset(metric: str) -> bool:
    """Return whether the name is that of a well-known metric that is not a mean over examples.

    A name with "per_example" declares a mean. So do those of the scores of one ranking or one answer.
    """
    name = _to_snake_case(metric)
    return not _PER_EXAMPLE.search(name) and bool(_NOT_MEANS.search(name))


def _to_snake_case(metric: str) -> str:
    camel_split = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", metric.replace("IoU", "Iou"))
    return re.sub(r"[^a-z0-9]+", "_", camel_split.lower())
