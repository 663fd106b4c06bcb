# The inputs of each part of test-long: only a change of these voids its result. `make inputs-PART` prints them.
#
#   test:PACKAGES    Go packages with their tests and test data, and all that they import
#   build:PACKAGES   programs that the tests compile, and all that they import
#   PATH             any other file or directory

COMMON_INPUTS := go.mod go.sum Makefile $(addprefix packaging/testenv/,long.mk install.sh inert)
LAB_INPUTS := build:. build:./packaging/testguest/... packaging/newerqemu
PACKAGE_INPUTS := build:. build:./packaging/witness build:./packaging/package/build packaging/systemd LICENSE \
  $(addprefix packaging/package/,files scripts nfpm.yaml nfpm-witness.yaml repository.sh)
UNIT_INPUTS = $$(printf 'test:%s\n' $(call without,./...,$(E2E)))

inputs-e2e-long-%: INPUTS = test:$(call e2e_package,$(@:inputs-e2e-long-%=%)) $(LAB_INPUTS) $(PACKAGE_INPUTS) \
  packaging/cloudimage node/e2e/kvm/files vm/testdata/boot
inputs-test-kvm-%: INPUTS = test:./node/e2e/kvm $(LAB_INPUTS)
inputs-test-storage-%: INPUTS = test:./node/e2e/kvm $(LAB_INPUTS)
inputs-test-devices: INPUTS = test:./node/e2e/kvm $(LAB_INPUTS)
inputs-test-cloud: INPUTS = test:./node/e2e/cloud $(LAB_INPUTS) packaging/cloudimage
inputs-test-console: INPUTS = test:./node/e2e/console $(LAB_INPUTS)
inputs-test-ansible: INPUTS = test:./node/e2e/ansible $(LAB_INPUTS) $(PACKAGE_INPUTS) packaging/ansible
inputs-test-powercuts: INPUTS = test:./node/e2e/powercuts $(LAB_INPUTS) packaging/cloudimage
inputs-chaos: INPUTS = test:./node/e2e/chaos $(LAB_INPUTS)
inputs-sweep%: INPUTS = test:./node/e2e/sweep
inputs-unit-long: INPUTS = $(UNIT_INPUTS) $(LAB_INPUTS) $(PACKAGE_INPUTS)
inputs-unit-race: INPUTS = $(UNIT_INPUTS)
inputs-sim-long: INPUTS = $(addprefix test:,$(PURE) $(CRASHES))
inputs-crashes: INPUTS = test:./node/service/crashes
inputs-newer: INPUTS = $(addprefix test:,$(QEMU_DRIVERS)) packaging/newerqemu
inputs-newest: INPUTS = test:./node/e2e/newest $(LAB_INPUTS) vm/testdata/boot

inputs-%:
	@packaging/testenv/inputs.sh $(COMMON_INPUTS) $(or $(INPUTS),$(error the part $* has no inputs in packaging/testenv/inputs.mk))
