package disk

import (
	"bytes"
	"errors"
	"os"
	"testing"

	"vmctl/store/needtest"
)

func TestToolGetsTheCheckedBackingChain(t *testing.T) {
	needtest.QEMU(t)
	dir := t.TempDir()
	imageShell(t, dir, `umask 077; mkdir own public
		qemu-img create -q -f vmdk -o subformat=twoGbMaxExtentFlat own/base.vmdk 1M; qemu-io -c 'write -P 65 0 1M' own/base.vmdk
		qemu-img convert own/base.vmdk private; cp private public/base
		overlay() { qemu-img create -q -f qcow2 -F $1 -b $2 $3; }
		overlay vmdk base.vmdk own/extents
		overlay raw base public/middle; overlay qcow2 ../public/middle own/relative; chmod 644 public/*
		overlay raw ../private own/forbidden; chmod 600 private own/*`)
	for _, name := range []string{"extents", "relative"} {
		data, err := QEMUImg{}.ReadContents(t.Context(), dir+"/own/"+name, "qcow2", dir)
		if !bytes.Equal(data, bytes.Repeat([]byte("A"), mib)) {
			t.Errorf("%s: %d wrong bytes: %v", name, len(data), err)
		}
	}
	if _, err := (QEMUImg{}).ReadContents(t.Context(), dir+"/own/forbidden", "qcow2", dir); !errors.Is(err, errForbiddenReference) {
		t.Errorf("read through a forbidden reference: %v", err)
	}
	if err := (QEMUImg{}).CheckQcow2(t.Context(), dir+"/own/forbidden", mib); err == nil || errors.Is(err, ErrDamaged) {
		t.Errorf("a refusal must not count as damage: %v", err)
	}
}

func TestToolGetsOnlyItsBackingSocket(t *testing.T) {
	needtest.QEMU(t)
	dir, ctx := t.TempDir(), t.Context()
	imageShell(t, dir, "printf backup >base; truncate -s 1M base; qemu-img create -q -f qcow2 top 1M")
	tool := QEMUImg{BackingSocket: dir + "/socket"}
	imageShell(t, dir, "qemu-img convert -O qcow2 base view; qemu-nbd --fork -r -f raw -x d.qcow2 -k $PWD/socket view") // exits with its client
	if err := tool.SetNBDBacking(ctx, dir+"/top", tool.BackingSocket, "d"); err != nil {
		t.Fatal(err)
	}
	if _, err := (QEMUImg{BackingSocket: dir + "/other"}).ReadContents(ctx, dir+"/top", "qcow2", dir); !errors.Is(err, errForbiddenReference) {
		t.Errorf("another guest's socket: %v", err)
	}
	if data, err := tool.ReadContents(ctx, dir+"/top", "qcow2", dir); !bytes.HasPrefix(data, []byte("backup")) {
		t.Errorf("the guest's own socket: %v", err)
	}
}

func TestWriteContents(t *testing.T) {
	needtest.QEMU(t)
	path := t.TempDir() + "/disk"
	writeSizedFile(t, path, []byte("0123456"), mib)
	err := QEMUImg{}.WriteContents(t.Context(), path, "raw", 2, []byte("new"))
	if data, _ := os.ReadFile(path); err != nil || !bytes.HasPrefix(data, []byte("01new56")) {
		t.Errorf("the disk begins with %.7q: %v", data, err)
	}
}

func TestToolGetsExtentsThatItCannotInherit(t *testing.T) {
	dir := t.TempDir()
	imageShell(t, dir, `umask 077; printf '# Disk DescriptorFile\nCID=1\n' >a
		for n in $(seq 120); do printf %512s $n >e$n; echo "RW 1 FLAT \"e$n\" 0" >>a; done; chmod a-w e*`)
	image, err := InspectImage(t.Context(), QEMUImg{}, dir+"/a")
	if err != nil {
		t.Fatal(err)
	}
	if data, err := copyToRaw(t, image); !bytes.HasSuffix(data, []byte(" 120")) {
		t.Errorf("the copy lacks the last extent: %v", err)
	}
}

func TestDescribeContents(t *testing.T) {
	needtest.Programs(t, "mkswap", "blkid")
	dir := t.TempDir()
	imageShell(t, dir, "umask 077; truncate -s 1M disk; mkswap -L old disk")
	if lines := describeContents(t.Context(), dir+"/disk", t.TempDir()); len(lines) != 1 || lines[0] != `swap "old"` {
		t.Errorf("contents: %q", lines)
	}
}
