package host

import "vmctl/vm/specs"

// Each name in this file stands for the same name in package specs, which new code uses directly.

type QEMUCapabilities = specs.QEMUCapabilities

const BaselineCPU = specs.BaselineCPU

var DescribeCPUModel = specs.DescribeCPUModel
