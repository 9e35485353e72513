# One target for each package (docs/packages.md).

.PHONY: deb wheel sdist crates image

deb wheel sdist crates image:
	bash scripts/package.sh $@
