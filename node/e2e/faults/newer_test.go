package faults

import (
	"regexp"
)

var execProgramRE = regexp.MustCompile(`exec \S+`)
