package snapshot

import "fmt"

// LimitRestoreTargetSize wraps a restore destination so that it rejects writes beyond size bytes. A
// snapshot may come from an untrusted source and understate its size, and a few deduplicated blocks
// can expand to fill any disk.
func LimitRestoreTargetSize(to RestoreTarget, size int64) RestoreTarget {
	return limitedTarget{to, size}
}

type limitedTarget struct {
	RestoreTarget
	size int64
}

func (b limitedTarget) WriteAt(p []byte, off int64) (int, error) {
	if off+int64(len(p)) > b.size {
		return 0, fmt.Errorf("the data exceeds its declared size of %d bytes: the snapshot is damaged, or was not created by vmctl", b.size)
	}
	return b.RestoreTarget.WriteAt(p, off)
}
