// Verifies a log with the library that the go command uses to verify modules:
//
//	verify FOLDER OLDER-CHECKPOINT
//
// FOLDER contains the log's trusted public keys, its signed checkpoint and the tiles of its Merkle tree. The program
// checks that every entry is included in that tree, and that the tree is an append-only extension of OLDER-CHECKPOINT.
package main

import (
	"crypto/ed25519"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

func main() {
	log.SetFlags(0)
	files := folder(os.Args[1])
	policy := read(string(files) + "/policy")
	tree := verified(read(string(files)+"/checkpoint"), policy)
	older := verified(read(os.Args[2]), policy)

	hashes, entries := tlog.TileHashReader(tree, files), files.entries(tree.N)
	for index := range tree.N {
		proof := must(tlog.ProveRecord(tree.N, index, hashes))
		check(tlog.CheckRecord(proof, tree.N, tree.Hash, index, tlog.RecordHash(entries[index])))
	}
	proof := must(tlog.ProveTree(tree.N, older.N, hashes))
	check(tlog.CheckTree(proof, tree.N, tree.Hash, older.N, older.Hash))
	fmt.Printf("%d entries, the first %d as before\n", tree.N, older.N)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func read(path string) []byte { return must(os.ReadFile(path)) }

// verified returns a checkpoint's Merkle tree, after checking that the checkpoint has the
// signatures that the trust policy requires.
func verified(checkpoint, policy []byte) (tree tlog.Tree) {
	var origin note.Verifier
	var witnesses []note.Verifier
	quorum := 0
	for line := range strings.Lines(string(policy)) {
		switch words := strings.Fields(line); words[0] {
		case "log":
			origin = must(note.NewVerifier(words[1]))
		case "witness":
			witnesses = append(witnesses, newWitness(words[2]))
		case "group":
			quorum = must(strconv.Atoi(words[2]))
		}
	}
	signed := must(note.Open(checkpoint, note.VerifierList(origin)))
	cosigned := must(note.Open(checkpoint, note.VerifierList(witnesses...)))
	if count := len(cosigned.Sigs); count < quorum {
		log.Fatalf("%d witnesses have signed, not %d", count, quorum)
	}
	lines := strings.Split(signed.Text, "\n")
	return tlog.Tree{N: must(strconv.ParseInt(lines[1], 10, 64)), Hash: must(tlog.ParseHash(lines[2]))}
}

// witness verifies timestamped signatures (c2sp.org/tlog-cosignature), because the library does not
// support them.
type witness struct {
	name string
	id   uint64
	key  ed25519.PublicKey
}

func newWitness(text string) witness {
	parts := strings.SplitN(text, "+", 3)
	key := must(base64.StdEncoding.DecodeString(parts[2]))
	return witness{parts[0], must(strconv.ParseUint(parts[1], 16, 32)), key[1:]}
}

func (witness witness) Name() string    { return witness.name }
func (witness witness) KeyHash() uint32 { return uint32(witness.id) }

func (witness witness) Verify(text, signature []byte) bool {
	signed := fmt.Sprintf("cosignature/v1\ntime %d\n%s", binary.BigEndian.Uint64(signature), text)
	return ed25519.Verify(witness.key, []byte(signed), signature[8:])
}

// folder is a tlog.TileReader for a directory in the layout of c2sp.org/tlog-tiles.
type folder string

func (folder) Height() int                     { return 8 }
func (folder) SaveTiles([]tlog.Tile, [][]byte) {}
func (files folder) tile(tile tlog.Tile) []byte {
	// Convert the library's path to the tlog-tiles layout, which omits the tile height and uses
	// `entries` for `data`.
	return read(string(files) + "/" + strings.NewReplacer("tile/8/", "tile/", "data", "entries").Replace(tile.Path()))
}

func (files folder) ReadTiles(tiles []tlog.Tile) (data [][]byte, _ error) {
	for _, tile := range tiles {
		data = append(data, files.tile(tile))
	}
	return data, nil
}

// entries reads the first size entries of the log.
func (files folder) entries(size int64) (entries [][]byte) {
	for first := int64(0); first < size; first += 256 {
		rest := files.tile(tlog.Tile{H: 8, L: -1, N: first / 256, W: int(min(256, size-first))})
		for len(rest) > 0 {
			end := 2 + binary.BigEndian.Uint16(rest)
			entries, rest = append(entries, rest[2:end]), rest[end:]
		}
	}
	return entries
}
