"""Names of the audits' attacks, defences and metrics.

The values appear in the output of ``foedus audit privacy --json`` and must not change.
"""

# Attacks
ANALYTIC_INVERSION = "read off a layer"
L2_GRADIENT_MATCHING = "search by distance"
COSINE_GRADIENT_MATCHING = "search by direction"
LOSS_MEMBERSHIP = "membership by loss"
CALIBRATED_MEMBERSHIP = "membership, calibrated"
GRADIENT_CANARIES = "canaries"
EXTREME_RECORD = "extreme record"

# Defences
NO_DEFENCE = "nothing"
CLIPPING_ONLY = "clipping alone"
AUTOMATIC_CLIPPING = "automatic clipping"
HALF_NOISE = "half the noise"
ONE_MASKED_UPLOAD = "masks, one site's"

# Metrics
RECOVERY_RATE = "share of pictures"
ROC_AUC = "area under the curve"
TPR_AT_1_PERCENT_FPR = "found at 1 % false alarms"
EPSILON_LOWER_BOUND = "ε at least"
RELATIVE_NORM = "norm / sensitivity"

# The printed table shows these names instead of the JSON values.
DISPLAY_NAMES = {
    ANALYTIC_INVERSION: "analytic inversion",
    L2_GRADIENT_MATCHING: "gradient matching, L2",
    COSINE_GRADIENT_MATCHING: "gradient matching, cosine",
    ONE_MASKED_UPLOAD: "one masked upload",
    RECOVERY_RATE: "fraction of images recovered",
    TPR_AT_1_PERCENT_FPR: "TPR at 1% FPR",
}
