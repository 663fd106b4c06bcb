package doctor

import (
	"strings"
	"syscall"
	"testing"
)

func TestForbiddenPtraceIsAFinding(t *testing.T) {
	if got := checkWriteThrough(nil, false); got.Grade != GradeOK {
		t.Errorf("with ptrace: %+v", got)
	}

	got := checkWriteThrough(syscall.EPERM, false)
	if got.Grade != GradeWarning || !strings.Contains(got.Found, syscall.EPERM.Error()) || !strings.Contains(got.Advice, "ptrace_scope") {
		t.Errorf("without ptrace: %+v", got)
	}
}
