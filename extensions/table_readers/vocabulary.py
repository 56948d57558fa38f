"""Spellings that spreadsheets, statistics programs and people use, in lower case."""

from __future__ import annotations

import re

from ...columns.cells import MISSING_NUMBERS
from ...core.booleans import BOOLEAN_PAIRS as BOOLEAN_PAIRS
from ...core.booleans import BOOLEANS as BOOLEANS


def _split(words: str) -> frozenset[str]:
    return frozenset(words.split("|"))


# Missing in every column. The first line has the forms of Excel's #N/A in several languages.
MISSING = _split(
    "#n/a|#na|#nv|#n/d|#n/b|#n/v|#saknas!|#i/t|#puuttuu!|#yok|#н/д|#n/a n/a|"
    "|.|..|...|?|??|???|--|---|na|n/a|n.a.|n.a|n. a.|<na>|nan|-nan|nat|null|(null)|<null>|[null]|\\n|#null!|"
    "missing|(missing)|(blank)|(empty)|not available|no data|-|–|—|"
    "k.a.|k. a.|k.a|k/a|keine angabe|fehlt|fehlend|n.v.|(leer)|manquant|non renseigné|(vide)|s/d|sin datos|sin dato|"
    "sem dados|mancante|non disponibile|n.v.t.|nvt|ontbreekt|brak danych|b.d.|saknas|н/д|нет данных"
)
# Missing among numbers, booleans and dates, but categories among text. "n.d." and "nil" are in neither list,
# because they can mean "not detected" and zero.
MISSING_UNLESS_TEXT = MISSING_NUMBERS | _split(
    "unknown|unk|not known|not recorded|not measured|not applicable|undefined|empty|blank|n/k|ka|n.b.|nr|n/r|"
    "unbekannt|inconnu|desconocido|desconhecido|sconosciuto|onbekend|brak|okänd|ukendt|ukjent"
)
# What programs write for an empty cell. People type the other spellings, and may mean something by them.
WRITTEN_FOR_EMPTY = _split(
    "#n/a|#na|#nv|#n/d|#n/b|#n/v|#saknas!|#i/t|#puuttuu!|#yok|#н/д|#n/a n/a|"
    "|.|na|<na>|nan|-nan|nat|null|(null)|<null>|[null]|\\n|#null!"
)
# In place of a measurement, these cannot mean zero, as "none" or "-" can.
NOT_MEASURED = _split(
    "?|??|???|missing|(missing)|not available|no data|not recorded|not measured|k.a.|k. a.|k.a|k/a|keine angabe|fehlt|"
    "fehlend|manquant|non renseigné|sin datos|sin dato|sem dados|mancante|non disponibile|ontbreekt|brak danych|"
    "saknas|нет данных"
)
VALUES_AMONG_TEXT = frozenset({"Na", "Nan", "Nat"})  # sodium and names; the case matters
# Among these, or among two-letter codes, "NA" may be sodium, North America or Namibia.
PEERS_OF_NA = r"^([a-z]{2}|k|k\+|hco3|crea|glu|crp|emea|apac|latam)$"

UNITS = _split(
    "€|$|£|¥|eur|usd|gbp|chf|kg|g|mg|µg|μg|lb|lbs|m|cm|mm|km|l|ml|°c|°f|mmhg|kpa|bpm|/min|min|h|s|ms|days|years|yrs|"
    "jahre|ans|años|kg/m2|kg/m²|g/l|g/dl|mg/l|mg/dl|μg/l|ng/l|ng/ml|pg/ml|mmol/l|μmol/l|mmol/mol|u/l|iu/l|ml/min"
)

_TOTAL = (
    r"(grand |sub-?|overall |column )?totals?|sum|summe|gesamt(summe|ergebnis)?|insgesamt|zwischensumme|ergebnis|somme|"
    r"(sous-)?total général|sous-total|total general|total geral|totale( complessivo)?|(eind)?totaal|suma|razem|summa|"
    r"totalt|i alt|итого|всего|合计|合計|总计|mean|average|avg|median|mittelwert|durchschnitt|moyenne|promedio|σ|∑"
)
# These patterns are also run by Arrow, so they use only what RE2 supports.
TOTAL_LABEL = rf"(?i)^\**({_TOTAL})\** ?(:.*|\(.*\)|n ?=.*)?$"
TOTAL_PHRASE = r"(?i)^((totals?|summe|gesamt|sum of) .+|.+ (total|gesamt|ergebnis):?)$"
NOTE_START = re.compile(
    r"(?i)[*†‡¹²³]|#(?![\w/]+[!?]?$)|//|```|[-=_]{4}|\(?\d+ (rows?|records?|zeilen)\b|page \d|end of |n ?= ?\d|"
    r"(sources?|notes?|legend|abbreviations|quelle|hinweis|anmerkung|stand|remarque|fuente|nota) ?:|"
    r"(exported|generated|printed|created|exportiert|erstellt)\b"
)
