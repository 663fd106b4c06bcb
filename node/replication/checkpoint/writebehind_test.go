package checkpoint

import (
	"testing"
	"testing/synctest"
)

// TestFlushDoesNotWaitForTheWriteBack has a drive that hangs. The guest's flush must reach QEMU's own sync.
func TestFlushDoesNotWaitForTheWriteBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		recovered, attempts := make(chan struct{}), 0
		p := &Protector{config: ProtectorConfig{DiskFiles: func() []string { attempts++; <-recovered; return nil }}}
		p.startWriteBack()
		p.startWriteBack()
		close(recovered)
		if p.serving.Wait(); attempts != 1 {
			t.Errorf("%d goroutines waited for the drive", attempts)
		}
	})
}
