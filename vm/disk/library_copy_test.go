package disk

import (
	"bytes"
	"errors"
	"io"
	"os"
	"testing"
)

func TestImageCopyIsWholeOrAbsent(t *testing.T) {
	from := &ImageDownloadCache{Dir: t.TempDir()}
	to := &ImageDownloadCache{Dir: t.TempDir()}
	content := append(make([]byte, 4<<20), "end"...)
	image, err := from.Upload(t.Context(), ImageUpload{Name: "a.raw", Size: -1}, bytes.NewReader(content))
	if err != nil {
		t.Fatal(err)
	}

	var stream bytes.Buffer
	if err := from.Send(os.Args[0], &stream); !errors.Is(err, ErrImageNotFound) {
		t.Fatalf("a file outside the library: %v", err)
	}
	if err := from.Send(image.Path, &stream); err != nil || stream.Len() > 16<<10 {
		t.Fatalf("sent %d bytes: %v", stream.Len(), err)
	}
	receive := func(length int) (DownloadedImage, error) {
		return to.Receive(t.Context(), image, func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(stream.Bytes()[:length])), nil })
	}

	for _, length := range []int{0, stream.Len() / 2, stream.Len() - 1} {
		_, err := receive(length)
		if left, _ := os.ReadDir(to.Dir); err == nil || len(left) > 0 {
			t.Errorf("cut after %d bytes: %v, and %v remain", length, err, left)
		}
	}
	copied, err := receive(stream.Len())
	if got, _ := os.ReadFile(copied.Path); err != nil || !bytes.Equal(got, content) || !IsDownloadedImage(copied.Path) {
		t.Errorf("the copy has %d bytes: %v", len(got), err)
	}
}
