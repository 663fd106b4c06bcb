package cloudinit

import (
	"bytes"
	"crypto/rand"
	"crypto/sha512"
	"regexp"
	"strings"
)

// cryptHashPattern matches a password hash as stored in /etc/shadow.
var cryptHashPattern = regexp.MustCompile(`^\$[0-9a-z]+\$[^:\s]+$`)

func isHash(password string) bool { return cryptHashPattern.MatchString(password) }

const cryptAlphabet = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"

func newSalt() string {
	salt := make([]byte, 16)
	_, _ = rand.Read(salt)
	for i, b := range salt {
		salt[i] = cryptAlphabet[b&63]
	}
	return string(salt)
}

// cryptRounds is the default number of rounds for "$6$".
const cryptRounds = 5000

// hashPassword returns the SHA-512 crypt(3) hash ("$6$") of a password, which every Linux accepts
// in /etc/shadow.
func hashPassword(password, salt string) string {
	key, saltBytes := []byte(password), []byte(salt)
	sum := func(parts ...[]byte) []byte {
		h := sha512.Sum512(bytes.Join(parts, nil))
		return h[:]
	}
	stretch := func(from []byte, size int) []byte { return bytes.Repeat(from, size/len(from)+1)[:size] }
	alternate := sum(key, saltBytes, key)
	first := bytes.Join([][]byte{key, saltBytes, stretch(alternate, len(key))}, nil)
	for n := len(key); n > 0; n >>= 1 {
		if n&1 != 0 {
			first = append(first, alternate...)
		} else {
			first = append(first, key...)
		}
	}
	digest := sum(first)
	p := stretch(sum(bytes.Repeat(key, len(key))), len(key))
	s := stretch(sum(bytes.Repeat(saltBytes, 16+int(digest[0]))), len(saltBytes))
	for i := range cryptRounds {
		var parts [][]byte
		odd := i%2 == 1
		if odd {
			parts = append(parts, p)
		} else {
			parts = append(parts, digest)
		}
		if i%3 != 0 {
			parts = append(parts, s)
		}
		if i%7 != 0 {
			parts = append(parts, p)
		}
		if odd {
			parts = append(parts, digest)
		} else {
			parts = append(parts, p)
		}
		digest = sum(parts...)
	}
	return "$6$" + salt + "$" + encodeCrypt(digest)
}

// encodeCrypt encodes a digest in crypt's byte order and base-64 alphabet.
func encodeCrypt(sum []byte) string {
	var out strings.Builder
	write := func(bits uint32, n int) {
		for range n {
			out.WriteByte(cryptAlphabet[bits&63])
			bits >>= 6
		}
	}
	a, b, c := 0, 21, 42
	for range 21 {
		write(uint32(sum[a])<<16|uint32(sum[b])<<8|uint32(sum[c]), 4)
		a, b, c = b+1, c+1, a+1
	}
	write(uint32(sum[63]), 2)
	return out.String()
}
