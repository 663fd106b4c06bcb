package capacity

import (
	"syscall"
	"testing"

	"vmctl/node/api"
)

func TestPtraceRefusal(t *testing.T) {
	err := ptraceRefusal("office", nil)
	if err != nil {
		t.Errorf("with ptrace: %v", err)
	}

	err = ptraceRefusal("office", syscall.EPERM)
	if err == nil || api.AsError(err).Code != api.Unsafe {
		t.Errorf("without ptrace: %v", err)
	}
}
