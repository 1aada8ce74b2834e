// BLAKE3 of data in device memory. The kernels compute the chaining values of whole chunks and of their parent nodes, and
// src/digest.rs combines them into the digest.
//
// Each thread computes one chaining value, from a 1 KiB chunk or from two child values. Each tree level is a separate launch, so
// threads never wait for each other.
//
// Invariant: this file also compiles as C++ (on_host.cpp), and then computes the same bytes.

#define DIGEST_THREADS 256
#define CHUNK_BLOCKS 16
#define BLOCK_BYTES 64
#define VALUE_VECTORS 2

#define CHUNK_START 1
#define CHUNK_END 2
#define PARENT 4

typedef unsigned int word;

// One tree level: `count` chaining values, computed from the chunks or child values at `input`.
struct Level {
    const uint4 *input;
    uint4 *output;
    // Index of the first chunk within the whole message. Unused for parent nodes.
    unsigned long long first_chunk;
    unsigned long long count;
};

static __device__ __forceinline__ word rotate_right(word x, int bits) { return x >> bits | x << (32 - bits); }

static __device__ __forceinline__ void mix(word state[16], int a, int b, int c, int d, word x, word y) {
    state[a] += state[b] + x;
    state[d] = rotate_right(state[d] ^ state[a], 16);
    state[c] += state[d];
    state[b] = rotate_right(state[b] ^ state[c], 12);
    state[a] += state[b] + y;
    state[d] = rotate_right(state[d] ^ state[a], 8);
    state[c] += state[d];
    state[b] = rotate_right(state[b] ^ state[c], 7);
}

static __device__ __forceinline__ void load_block(word message[16], const uint4 *input) {
#pragma unroll
    for (int vector = 0; vector < 4; vector++) {
        const uint4 loaded = input[vector];
        message[4 * vector] = loaded.x, message[4 * vector + 1] = loaded.y;
        message[4 * vector + 2] = loaded.z, message[4 * vector + 3] = loaded.w;
    }
}

static __device__ __forceinline__ void init_chaining_value(word value[8]) {
    value[0] = 0x6a09e667u, value[1] = 0xbb67ae85u, value[2] = 0x3c6ef372u, value[3] = 0xa54ff53au;
    value[4] = 0x510e527fu, value[5] = 0x9b05688cu, value[6] = 0x1f83d9abu, value[7] = 0x5be0cd19u;
}

// Compresses a full block into the chaining value.
static __device__ __forceinline__ void compress(word value[8], const uint4 *block, unsigned long long counter, word flags) {
    word state[16] = {value[0],    value[1],    value[2],    value[3],    value[4],      value[5],              value[6],    value[7],
                      0x6a09e667u, 0xbb67ae85u, 0x3c6ef372u, 0xa54ff53au, (word)counter, (word)(counter >> 32), BLOCK_BYTES, flags};
    word message[16];
    load_block(message, block);
#pragma unroll
    for (int round = 0; round < 7; round++) {
        mix(state, 0, 4, 8, 12, message[0], message[1]);
        mix(state, 1, 5, 9, 13, message[2], message[3]);
        mix(state, 2, 6, 10, 14, message[4], message[5]);
        mix(state, 3, 7, 11, 15, message[6], message[7]);
        mix(state, 0, 5, 10, 15, message[8], message[9]);
        mix(state, 1, 6, 11, 12, message[10], message[11]);
        mix(state, 2, 7, 8, 13, message[12], message[13]);
        mix(state, 3, 4, 9, 14, message[14], message[15]);
        const word permuted[16] = {message[2],  message[6],  message[3],  message[10], message[7], message[0],  message[4],  message[13],
                               message[1],  message[11], message[12], message[5],  message[9], message[14], message[15], message[8]};
#pragma unroll
        for (int index = 0; index < 16; index++) message[index] = permuted[index];
    }
#pragma unroll
    for (int index = 0; index < 8; index++) value[index] = state[index] ^ state[index + 8];
}

static __device__ __forceinline__ void store_chaining_value(uint4 *output, const word value[8]) {
    const uint4 low = {value[0], value[1], value[2], value[3]}, high = {value[4], value[5], value[6], value[7]};
    output[0] = low, output[1] = high;
}

// Computes the chaining value of each chunk.
extern "C" __global__ void __launch_bounds__(DIGEST_THREADS) chunks(const __grid_constant__ Level level) {
    const unsigned long long node_index = (unsigned long long)blockIdx.x * DIGEST_THREADS + threadIdx.x;
    if (node_index >= level.count) return;
    const uint4 *chunk = level.input + node_index * (CHUNK_BLOCKS * 4);
    word value[8];
    init_chaining_value(value);
#pragma unroll 1
    for (int block = 0; block < CHUNK_BLOCKS; block++) {
        const word flags = (block == 0 ? CHUNK_START : 0) | (block == CHUNK_BLOCKS - 1 ? CHUNK_END : 0);
        compress(value, chunk + block * 4, level.first_chunk + node_index, flags);
    }
    store_chaining_value(level.output + node_index * VALUE_VECTORS, value);
}

// Computes the chaining value of each parent node from its two children. Must not be used for the root.
extern "C" __global__ void __launch_bounds__(DIGEST_THREADS) parents(const __grid_constant__ Level level) {
    const unsigned long long node_index = (unsigned long long)blockIdx.x * DIGEST_THREADS + threadIdx.x;
    if (node_index >= level.count) return;
    word value[8];
    init_chaining_value(value);
    compress(value, level.input + node_index * (2 * VALUE_VECTORS), 0, PARENT);
    store_chaining_value(level.output + node_index * VALUE_VECTORS, value);
}
