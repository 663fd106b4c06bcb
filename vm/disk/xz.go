package disk

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"

	"vmctl/vm/sandbox"
)

// DecompressXZ decompresses a stream with the program xz, which may use up to memoryLimit bytes.
func DecompressXZ(ctx context.Context, compressed io.Reader, memoryLimit int64) (io.ReadCloser, error) {
	output, input, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer input.Close()
	x := &xzReader{output: output}
	ctx, x.stop = context.WithCancel(ctx)
	args := []string{"--decompress", "--stdout", fmt.Sprint("--memlimit-decompress=", memoryLimit)}
	if x.process, err = (sandbox.Tool{Program: "xz", Args: args, Stdin: compressed, Stdout: input, Stderr: &x.stderr}).Start(ctx); err != nil {
		x.stop()
		_ = output.Close()
		return nil, err
	}
	return x, nil
}

type xzReader struct {
	output  *os.File
	process *sandbox.Process
	stop    context.CancelFunc
	stderr  sandbox.Output
}

func (x *xzReader) Read(p []byte) (int, error) {
	n, err := x.output.Read(p)
	if err == io.EOF {
		if err := x.process.Wait(); err != nil {
			return n, fmt.Errorf("xz: %w: %.200s", err, bytes.TrimSpace(x.stderr.Bytes()))
		}
	}
	return n, err
}

func (x *xzReader) Close() error {
	x.stop()
	_ = x.process.Wait() // Read has reported any failure that affects the data
	return x.output.Close()
}
