package disk

import (
	"context"
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"

	"vmctl/store/sparse"
)

// Reflink makes a blank file share the blocks of the first size bytes of source. After an error, that holds up to the offset end.
func Reflink(ctx context.Context, source, target *os.File, size int64, progress func(done, total int64)) (end int64, _ error) {
	return reflinkInSteps(ctx, source, size, progress, func(off, length int64) error {
		step := unix.FileCloneRange{Src_fd: int64(source.Fd()), Src_offset: uint64(off), Src_length: uint64(length), Dest_offset: uint64(off)}
		return unix.IoctlFileCloneRange(int(target.Fd()), &step)
	})
}

// reflinkStep bounds one reflink. The kernel keeps all writers out of the source meanwhile, be it replication or a guest, and needs
// minutes for a large file with many extents.
const reflinkStep = 32 << 20

// reflinkInSteps calls reflink for each step of source that has data.
func reflinkInSteps(ctx context.Context, source *os.File, size int64, progress func(done, total int64),
	reflink func(off, length int64) error,
) (end int64, _ error) {
	length, err := source.Seek(0, io.SeekEnd)
	if err != nil {
		return 0, err
	}
	length = min(length, size)

	for ctx.Err() == nil {
		data, err := sparse.NextData(int(source.Fd()), end)
		if errors.Is(err, io.EOF) || (err == nil && data >= length) {
			return size, nil
		}
		if err != nil {
			return end, err
		}

		start := data - data%reflinkStep
		step := min(reflinkStep, length-start)
		err = reflink(start, step)
		if err != nil {
			return start, err
		}
		end = start + step
		progress(end, length)
	}
	return end, context.Cause(ctx)
}
