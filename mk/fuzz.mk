# `make fuzz`: coverage-guided fuzzing of every decoder, for SECONDS (default 60) each. See scripts/fuzz.sh.

.PHONY: fuzz

# SECONDS is read only from the command line, because shells define a variable of that name.
fuzz:
	SECONDS_EACH=$(if $(filter command\ line,$(origin SECONDS)),$(SECONDS),60) bash scripts/fuzz.sh
