package memory

import (
	"bytes"
	"encoding/binary"
	"os"
	"testing"
	"time"
	"unsafe"

	"vmctl/store/bubbletest"
)

// isInPageTable reports whether the first page of data counts in this process's resident set.
func isInPageTable(t *testing.T, data []byte) bool {
	t.Helper()
	pagemap, err := os.Open("/proc/self/pagemap")
	must(t, err)
	defer pagemap.Close()

	var entry [8]byte
	page := uintptr(unsafe.Pointer(&data[0])) / uintptr(os.Getpagesize())
	_, err = pagemap.ReadAt(entry[:], int64(page)*8)
	must(t, err)

	return binary.NativeEndian.Uint64(entry[:])>>63 == 1
}

func TestMappedPagesLeaveTheResidentSet(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		image, content := newPeer(t, windowSize)
		for round := range byte(2) {
			page := bytes.Repeat([]byte{round + 1}, PageSize)
			cursor := image.NewCursor()
			for range denseAccesses {
				page[0]++
				_, err := cursor.WriteAt(page, 0)
				must(t, err)
			}
			if !isInPageTable(t, image.mapping.data) {
				t.Fatal("the cursor does not use the mapping")
			}

			<-time.After(time.Minute)
			if isInPageTable(t, image.mapping.data) {
				t.Errorf("round %d: the page is still mapped", round)
			}
			if !bytes.Equal(content[:PageSize], page) {
				t.Errorf("round %d: the page has lost its content", round)
			}
		}
	})
}
