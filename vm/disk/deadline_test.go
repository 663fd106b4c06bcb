package disk

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestWithinDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		storageReturns, calls := make(chan struct{}), 0
		call := func(timeout time.Duration) (waited time.Duration, err error) {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			began := time.Now()
			_, err = WithinDeadline(ctx, "/mnt/nas", func() (int, error) { calls++; <-storageReturns; return 0, nil })
			return time.Since(began), err
		}
		for i, c := range []struct{ timeout, waited time.Duration }{{time.Second, time.Second}, {time.Second, 0}, {time.Minute, time.Minute}} {
			if waited, err := call(c.timeout); waited != c.waited || !errors.Is(err, ErrNoAnswer) {
				t.Errorf("call %d: %v after %v, want no answer after %v", i, err, waited, c.waited)
			}
		}
		close(storageReturns)
		synctest.Wait()
		if _, err := call(time.Second); err != nil || calls != 2 {
			t.Errorf("after the storage has returned: %v, with %d calls in all", err, calls)
		}
	})
}

func TestFileServer(t *testing.T) {
	const mountinfo = `22 1 8:1 / / rw - ext4 /dev/sda1 rw
40 22 0:50 / /mnt/nas rw shared:1 - nfs4 nas:/vm rw,vers=4.2,clientaddr=10.0.0.1,addr=10.0.0.9
41 40 0:51 / /mnt/nas/tmp rw - tmpfs tmpfs rw
42 22 0:52 / /mnt/my\040share rw - cifs //nas/vm rw,addr=10.0.0.8,soft
`
	for path, want := range map[string]string{"/mnt/nas": "10.0.0.9", "/mnt/nas/a": "10.0.0.9", "/mnt/nas2": "", "/mnt/nas/tmp/a": "", "/mnt/my share/a": "10.0.0.8"} {
		if got := fileServer(parseMounts(t, mountinfo).Holding(path)); got != want {
			t.Errorf("%s is on %q, want %q", path, got, want)
		}
	}
}
